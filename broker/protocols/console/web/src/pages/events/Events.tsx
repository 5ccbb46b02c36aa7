import { isInSystemAccount } from "../../api/access";
import { useSession } from "../../api/session";
import { InOtherAccounts } from "../../components/InOtherAccounts";
import { Page, Tabs } from "../../components/Page";
import { href } from "../../lib/router";
import { Buses } from "./Buses";
import { DeadLetters } from "./DeadLetters";
import { EventTrace } from "./EventTrace";
import { FilterTester } from "./FilterTester";

const TABS = {
  buses: "Buses and triggers",
  trace: "Trace an event",
  dead: "Dead letters",
  tester: "Filter tester",
};

export function Events({ path: [tab = "buses", stream] }: { path: string[] }) {
  const trace = isInSystemAccount(useSession()) ? <InOtherAccounts what="Events" /> : <EventTrace />;
  return (
    <Page title="Events">
      <Tabs label="Events" titles={TABS} current={tab} link={(name) => href(["events", name])} />
      {tab === "dead" ? (
        <DeadLetters stream={stream} />
      ) : tab === "trace" ? (
        trace
      ) : tab === "tester" ? (
        <FilterTester />
      ) : (
        <Buses />
      )}
    </Page>
  );
}

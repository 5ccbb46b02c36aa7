import { Page } from "../../components/Page";
import { href } from "../../lib/router";
import { Buses } from "./Buses";
import { DeadLetters } from "./DeadLetters";
import { FilterTester } from "./FilterTester";

const TABS = { buses: "Buses and triggers", dead: "Dead letters", tester: "Filter tester" };

export function Events({ path: [tab = "buses", stream] }: { path: string[] }) {
  return (
    <Page title="Events">
      <nav class="tabs" aria-label="Events">
        {Object.entries(TABS).map(([name, title]) => (
          <a key={name} href={href(["events", name])} aria-current={name === tab ? "page" : undefined}>
            {title}
          </a>
        ))}
      </nav>
      {tab === "dead" ? <DeadLetters stream={stream} /> : tab === "tester" ? <FilterTester /> : <Buses />}
    </Page>
  );
}

/** Kafka's view of the streams: topics, consumer groups and open transactions. */

import { sum, type Topic, topicLink } from "../../api/kafka";
import { useSession } from "../../api/session";
import { accountColumn } from "../../components/accountColumn";
import { Search } from "../../components/Field";
import { Page, Tabs } from "../../components/Page";
import { PagedList } from "../../components/PagedList";
import { Empty } from "../../components/States";
import type { Column } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { bytes, count } from "../../lib/format";
import { href } from "../../lib/router";
import { GroupDetail } from "./Group";
import { Groups } from "./Groups";
import { TopicDetail } from "./Topic";
import { Transactions } from "./Transactions";

const TABS = { topics: "Topics", groups: "Consumer groups", transactions: "Transactions" };

export function Kafka({ path: [first, name, view] }: { path: string[] }) {
  const tab = Object.keys(TABS).find((tab) => tab === first) ?? "topics";
  if (name !== undefined)
    return tab === "groups" ? <GroupDetail name={name} /> : <TopicDetail name={name} view={view} />;
  return (
    <Page title="Kafka">
      <Tabs label="Kafka" titles={TABS} current={tab} link={(tab) => href(["kafka", tab])} />
      <div class="card">
        <header>
          <Search label={`Search ${tab}`} />
        </header>
        {tab === "groups" ? <Groups /> : tab === "transactions" ? <Transactions /> : <Topics />}
      </div>
    </Page>
  );
}

function Topics() {
  const session = useSession();
  const link = ({ account, name }: Topic) => topicLink(session, account, name);
  const columns: Column<Topic>[] = [
    { title: "Name", kind: "fill", cell: (topic) => <Clipped value={topic.name} href={link(topic)} /> },
    ...accountColumn<Topic>(session),
    {
      title: "Partitions",
      kind: "number",
      cell: ({ partitions: { length }, partition_count: all }) =>
        length < all ? `${count(length)} of ${count(all)} reported` : count(all),
    },
    {
      title: "Records",
      kind: "number",
      cell: ({ partitions }) => count(sum(partitions.map((one) => one.records))),
    },
    {
      title: "Size",
      kind: "number",
      optional: true,
      cell: ({ partitions }) => bytes(sum(partitions.map((one) => one.bytes))),
    },
  ];
  const empty = (
    <Empty title="No topics">
      Streams are topics once the servers have a Kafka port. Configure it in <code>levee.kafka</code>.
    </Empty>
  );
  return <PagedList label="Topics" route="kafka/topics" columns={columns} rowKey={link} empty={empty} />;
}

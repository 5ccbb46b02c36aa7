/** Kafka's view of the streams: topics, their partitions, and consumer groups with their lag. */

import { accountParam } from "../../api/access";
import { type Session, useSession } from "../../api/session";
import { accountColumn } from "../../components/accountColumn";
import { Search } from "../../components/Field";
import { Badge, Page } from "../../components/Page";
import { PagedList } from "../../components/PagedList";
import { Empty } from "../../components/States";
import type { Column } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { bytes, count } from "../../lib/format";
import type { Int } from "../../lib/json";
import { href, useRoute } from "../../lib/router";
import { GroupDetail, GroupState } from "./Group";

interface Partition {
  index: number;
  stream: string;
  leader: string | null;
  start_offset: Int;
  end_offset: Int;
  records: Int;
  bytes: Int;
}

interface Topic {
  account: string;
  name: string;
  partition_count: number;
  /** Those that a server has reported. */
  partitions: Partition[];
}

interface Group {
  account: string;
  name: string;
  protocol: string;
  state: string;
  members: number;
  lag: Record<string, Int>;
}

const TABS = { topics: "Topics", groups: "Consumer groups" };
/** Of one group, those with the highest lag. */
const TOPICS_SHOWN_MAX = 5;

export function Kafka({ path: [tab = "topics", name] }: { path: string[] }) {
  if (name !== undefined) return tab === "groups" ? <GroupDetail name={name} /> : <Partitions topic={name} />;
  return (
    <Page title="Kafka">
      <nav class="tabs" aria-label="Kafka">
        {Object.entries(TABS).map(([name, title]) => (
          <a key={name} href={href(["kafka", name])} aria-current={name === tab ? "page" : undefined}>
            {title}
          </a>
        ))}
      </nav>
      <div class="card">
        <header>
          <Search label={tab === "groups" ? "Search groups" : "Search topics"} />
        </header>
        {tab === "groups" ? <Groups /> : <Topics />}
      </div>
    </Page>
  );
}

function sum(values: Int[]): number {
  return values.reduce<number>((total, value) => total + Number(value), 0);
}

function topicLink(session: Session, account: string, name: string): string {
  return href(["kafka", "topics", name], { account: accountParam(session, account) });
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

function Partitions({ topic }: { topic: string }) {
  const { account } = useRoute().params;
  const columns: Column<Partition>[] = [
    { title: "Partition", kind: "number", cell: ({ index }) => index },
    {
      title: "Stream",
      kind: "fill",
      cell: ({ stream }) => <Clipped value={stream} href={href(["streams", stream], { account })} />,
    },
    {
      title: "Leader",
      cell: ({ leader }) => (leader === null ? <Badge tone="bad">None</Badge> : <Clipped value={leader} />),
    },
    { title: "Start offset", kind: "number", optional: true, cell: (one) => count(one.start_offset) },
    { title: "End offset", kind: "number", cell: (one) => count(one.end_offset) },
    { title: "Records", kind: "number", optional: true, cell: (one) => count(one.records) },
    { title: "Size", kind: "number", optional: true, cell: (one) => bytes(one.bytes) },
  ];
  return (
    <Page title={topic} parent={{ title: "Kafka", href: href(["kafka"]) }}>
      <div class="card">
        <PagedList
          label="Partitions"
          route="kafka/partitions"
          params={{ topic, account }}
          columns={columns}
          rowKey={({ stream }) => stream}
          empty={<Empty title="No server has reported a partition of this topic" />}
        />
      </div>
    </Page>
  );
}

function Groups() {
  const session = useSession();
  const columns: Column<Group>[] = [
    {
      title: "Name",
      cell: ({ account, name }) => (
        <Clipped
          value={name}
          href={href(["kafka", "groups", name], { account: accountParam(session, account) })}
        />
      ),
    },
    ...accountColumn<Group>(session),
    { title: "State", cell: ({ state }) => <GroupState state={state} /> },
    { title: "Protocol", optional: true, cell: ({ protocol }) => protocol },
    { title: "Members", kind: "number", cell: ({ members }) => count(members) },
    { title: "Lag", kind: "number", cell: ({ lag }) => count(sum(Object.values(lag))) },
    { title: "Lag by topic", kind: "fill", optional: true, cell: (group) => <LagByTopic group={group} /> },
  ];
  return (
    <PagedList
      label="Consumer groups"
      route="kafka/groups"
      columns={columns}
      rowKey={({ account, name }) => `${account} ${name}`}
      empty={
        <Empty title="No consumer groups">
          A group appears a few seconds after a consumer joins it or commits an offset.
        </Empty>
      }
    />
  );
}

function LagByTopic({ group: { account, lag } }: { group: Group }) {
  const session = useSession();
  const topics = Object.entries(lag).sort(([, one], [, other]) => Number(other) - Number(one));
  return (
    <>
      {topics.slice(0, TOPICS_SHOWN_MAX).map(([topic, offsets]) => (
        <div key={topic}>
          <Clipped value={`${count(offsets)} in ${topic}`} href={topicLink(session, account, topic)} />
        </div>
      ))}
      {topics.length > TOPICS_SHOWN_MAX && <small>and {count(topics.length - TOPICS_SHOWN_MAX)} more</small>}
    </>
  );
}

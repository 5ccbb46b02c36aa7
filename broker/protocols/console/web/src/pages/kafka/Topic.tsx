/** One topic: its messages, partitions, groups and configs. */

import { readRefusal } from "../../api/access";
import { get } from "../../api/client";
import { type Partition, sum, type Topic } from "../../api/kafka";
import { useSession } from "../../api/session";
import { Badge, Figures, Page, Tabs } from "../../components/Page";
import { ServerLink } from "../../components/ServerLink";
import { Empty, Loaded } from "../../components/States";
import { type Column, PAGE_ROWS, Pager, Table, useOffset } from "../../components/Table";
import { Clipped, Text } from "../../components/Text";
import { bytes, count, NONE, seconds } from "../../lib/format";
import { useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";
import { Browser, BrowserActions } from "../messages/Messages";
import { useStream } from "../streams/role";
import { Groups } from "./Groups";
import { HeldBack } from "./Transactions";

interface Config {
  name: string;
  value: string;
  is_default: boolean;
}

interface Detail extends Topic {
  scope: "server" | "cluster";
  configs: Config[];
}

const TABS = { messages: "Messages", partitions: "Partitions", groups: "Groups", configs: "Configs" };

export function TopicDetail({ name, view }: { name: string; view: string | undefined }) {
  const { account } = useRoute().params;
  const mayRead = readRefusal(useSession(), account) === undefined;
  const tab = Object.keys(TABS).find((tab) => tab === view) ?? (mayRead ? "messages" : "partitions");
  const query = useQuery([name, account], (signal) =>
    get<Detail>("kafka/topic", { topic: name, account }, signal),
  );
  const stream = query.data?.stream;
  const browsed = mayRead && tab === "messages" ? stream : undefined;
  const details = useStream(browsed ?? "");
  const actions = stream && (
    <>
      <a class="button" href={href(["streams", stream], { account })}>
        Stream details
      </a>
      {browsed && <BrowserActions stream={browsed} details={details} />}
    </>
  );
  return (
    <Page
      title={name}
      parent={{ title: "Kafka", href: href(["kafka"]) }}
      badges={
        account && (
          <Badge title="Account">
            <Text value={account} />
          </Badge>
        )
      }
      actions={actions}
    >
      <Tabs
        label="Topic"
        titles={TABS}
        current={tab}
        link={(tab) => href(["kafka", "topics", name, tab], { account })}
      />
      <Loaded query={query}>
        {(topic) => (
          <>
            <Totals topic={topic} />
            <HeldBack stream={topic.stream} isTopic />
            {tab === "messages" ? (
              <Browser stream={topic.stream} details={details} isTopic />
            ) : (
              <div class="card">
                {tab === "partitions" && <Partitions topic={topic} />}
                {tab === "groups" && <Groups topic={topic} />}
                {tab === "configs" && <Configs configs={topic.configs} />}
              </div>
            )}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Totals({ topic: { partitions, partition_count } }: { topic: Topic }) {
  const total = (field: "records" | "bytes") => sum(partitions.map((one) => one[field]));
  const isPartial = partitions.length < partition_count;
  return (
    <Figures
      entries={[
        ["Records", count(total("records"))],
        ["Size", bytes(total("bytes"))],
        [
          "Partitions",
          isPartial
            ? `${count(partitions.length)} of ${count(partition_count)} reported`
            : count(partition_count),
        ],
      ]}
    />
  );
}

type Row = Partial<Partition> & { index: number };

function Partitions({ topic: { partitions, partition_count, scope } }: { topic: Detail }) {
  const { account } = useRoute().params;
  const offset = useOffset();
  const reported = new Map(partitions.map((one) => [one.index, one]));
  const rows = Array.from({ length: partition_count }, (_, index): Row => reported.get(index) ?? { index });
  const missing =
    scope === "server" ? <Badge>Not on this server</Badge> : <Badge tone="bad">Not reported</Badge>;
  const columns: Column<Row>[] = [
    { title: "Partition", kind: "number", cell: ({ index }) => index },
    {
      title: "Stream",
      kind: "fill",
      cell: ({ stream }) =>
        stream ? <Clipped value={stream} href={href(["streams", stream], { account })} /> : NONE,
    },
    {
      title: "Leader",
      cell: ({ leader }) =>
        leader === undefined ? (
          missing
        ) : leader === null ? (
          <Badge tone="bad">None</Badge>
        ) : (
          <ServerLink name={leader} />
        ),
    },
    { title: "Start offset", kind: "number", optional: true, cell: (one) => count(one.start_offset) },
    { title: "End offset", kind: "number", cell: (one) => count(one.end_offset) },
    { title: "Records", kind: "number", optional: true, cell: (one) => count(one.records) },
    { title: "Size", kind: "number", optional: true, cell: (one) => bytes(one.bytes) },
  ];
  return (
    <>
      <Table
        label="Partitions"
        columns={columns}
        rows={rows.slice(offset, offset + PAGE_ROWS)}
        rowKey={({ index }) => String(index)}
      />
      <Pager total={partition_count} />
    </>
  );
}

const CONFIG_COLUMNS: Column<Config>[] = [
  { title: "Name", cell: ({ name }) => <code class="config-name">{name}</code> },
  {
    title: "Value",
    kind: "fill",
    cell: (config) => (
      <div class="wrapped">
        <code>
          <Text value={config.value} />
        </code>{" "}
        <small>{inUnits(config)}</small>
      </div>
    ),
  },
  {
    title: "Source",
    cell: ({ is_default }) =>
      is_default ? <span class="muted">Default</span> : <Badge tone="info">Set</Badge>,
  },
];

function Configs({ configs }: { configs: Config[] }) {
  if (configs.length === 0) return <Empty title="No replica of this topic has reported its configs" />;
  const rows = configs.toSorted((one, other) => Number(one.is_default) - Number(other.is_default));
  return (
    <>
      <header>
        <small>
          As Kafka clients see them. The manual’s reference/kafka.md lists those that have an effect.
        </small>
      </header>
      <Table label="Configs" columns={CONFIG_COLUMNS} rows={rows} rowKey={({ name }) => name} />
    </>
  );
}

function inUnits({ name, value }: Config): string | undefined {
  const number = Number(value);
  if (!Number.isSafeInteger(number) || number < 1000) return undefined;
  if (name.endsWith(".ms")) return `(${seconds(number / 1000)})`;
  return name.endsWith(".bytes") ? `(${bytes(number)})` : undefined;
}

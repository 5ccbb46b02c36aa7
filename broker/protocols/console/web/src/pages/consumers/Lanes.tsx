/** Whose messages wait in a consumer, and why it waits. */

import { readRefusal } from "../../api/access";
import { jetstream } from "../../api/client";
import { useSession } from "../../api/session";
import type { Consumer } from "../../api/streams";
import { Card } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { type Column, Table } from "../../components/Table";
import { Clipped, Time } from "../../components/Text";
import { count, NONE, plural } from "../../lib/format";
import type { Int } from "../../lib/json";
import { type Query, useQuery } from "../../lib/query";

const POLL_MS = 5_000;
const OPTIONS = ["levee.fair", "levee.priority", "levee.key"];

const WAITS = {
  resume: "the end of its pause",
  acks: "acks, because max_ack_pending allows no further delivery",
  workers: "a worker to take messages",
  sorting: "its backlog to be read",
  keys: "acks, because each key with a backlog has a message in flight",
  messages: "new messages",
};

interface Lane {
  key?: string;
  level?: string;
  backlog: Int;
  in_flight: Int;
  oldest: string;
}

interface Report {
  lanes: Lane[];
  num_lanes: number;
  num_unsorted: number;
  waits_for?: keyof typeof WAITS;
}

/** Keys can come from headers, so only a user of the account gets a report. */
export function useLanes({ account, stream_name, name }: Consumer): Query<Report | null> {
  const refusal = readRefusal(useSession(), account);
  const load = async (signal: AbortSignal) =>
    refusal ? null : await jetstream<Report>(`LEVEE.LANES.${stream_name}.${name}`, undefined, signal);
  return useQuery([stream_name, name, refusal], load, { everyMs: POLL_MS });
}

export function waitOf({ waits_for }: Report): string {
  return waits_for ? WAITS[waits_for] : "nothing";
}

export function Lanes({ consumer, query }: { consumer: Consumer; query: Query<Report | null> }) {
  const refusal = readRefusal(useSession(), consumer.account);
  // A consumer that takes its stream's defaults has lanes without any of the options.
  const hasOption = OPTIONS.some((key) => (consumer.config.metadata?.[key] ?? "none") !== "none");
  if (!hasOption && !query.data?.num_lanes) return null;
  return (
    <Card title="Largest lanes" actions={query.data && <Totals report={query.data} />}>
      <Loaded query={query}>
        {(report) =>
          report ? <LaneTable lanes={report.lanes} /> : <Empty title="Not permitted">{refusal}</Empty>
        }
      </Loaded>
    </Card>
  );
}

function Totals({ report: { num_lanes, num_unsorted } }: { report: Report }) {
  const rest = num_unsorted > 0 ? `, and ${plural(num_unsorted, "pending message")} in no lane` : "";
  return <small>{`${plural(num_lanes, "lane")} with a backlog${rest}`}</small>;
}

function LaneTable({ lanes }: { lanes: Lane[] }) {
  if (lanes.length === 0) return <Empty title="No lane has a backlog" />;
  const text = (title: string, field: "key" | "level"): Column<Lane>[] =>
    lanes.some((lane) => lane[field] !== undefined)
      ? [{ title, kind: "fill", cell: (lane) => <Clipped mono value={lane[field] ?? NONE} /> }]
      : [];
  const columns: Column<Lane>[] = [
    ...text("Key", "key"),
    ...text("Priority", "level"),
    { title: "Backlog", kind: "number", cell: ({ backlog }) => count(backlog) },
    { title: "In flight", kind: "number", optional: true, cell: ({ in_flight }) => count(in_flight) },
    { title: "Oldest message", kind: "number", cell: ({ oldest }) => <Time relative value={oldest} /> },
  ];
  // Long keys are cut, so two lanes can have the same text.
  return (
    <Table label="Lanes" columns={columns} rows={lanes} rowKey={(lane) => String(lanes.indexOf(lane))} />
  );
}

/** The replicas of a stream, in brief and in full. */

import type { Replica, Stream } from "../../api/streams";
import { Badge, type Tone } from "../../components/Page";
import { ServerLink, serverLink } from "../../components/ServerLink";
import { Empty } from "../../components/States";
import { type Column, Table } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { ago, count, NONE } from "../../lib/format";

type Row = Partial<Replica> & { name: string; role: string; tone: Tone };

function rows({ cluster }: Pick<Stream, "cluster">): Row[] {
  const leader: Row[] = cluster?.leader ? [{ name: cluster.leader, role: "Leader", tone: "info" }] : [];
  const followers = (cluster?.replicas ?? []).map((replica): Row => {
    if (replica.offline) return { ...replica, role: "Offline", tone: "bad" };
    if (!cluster?.leader) return { ...replica, role: "Unknown", tone: "warn" };
    return replica.current
      ? { ...replica, role: "Current", tone: "neutral" }
      : { ...replica, role: "Behind", tone: "warn" };
  });
  return [...leader, ...followers];
}

export function ReplicaBadges({ stream }: { stream: Pick<Stream, "cluster"> }) {
  return (
    <span class="inline replicas">
      {rows(stream).map(({ name, role, tone, lag }) => (
        <span key={name} class="inline">
          <Badge tone={tone} title={lag ? `${role}, ${count(lag)} entries behind` : role}>
            <Clipped
              href={serverLink(name)}
              value={role === "Behind" && lag ? `${name} −${count(lag)}` : name}
            />
          </Badge>
          <span class="visually-hidden">{role}</span>
        </span>
      ))}
    </span>
  );
}

const COLUMNS: Column<Row>[] = [
  { title: "Server", kind: "fill", cell: ({ name }) => <ServerLink name={name} /> },
  { title: "State", cell: ({ role, tone }) => <Badge tone={tone}>{role}</Badge> },
  {
    title: "Lag (entries)",
    kind: "number",
    cell: ({ role, lag }) => count(role === "Current" ? (lag ?? 0) : lag),
  },
  {
    title: "Last contact",
    kind: "number",
    cell: ({ active }) => (active ? ago(Number(active) / 1e9) : NONE),
  },
];

export function ReplicaTable({ stream }: { stream: Stream }) {
  const replicas = rows(stream);
  if (replicas.length === 0) return <Empty title="No replica has reported" />;
  return <Table label="Replicas" columns={COLUMNS} rows={replicas} rowKey={({ name }) => name} />;
}

import { useSession } from "../../api/session";
import { type Partition, streamLink } from "../../api/streams";
import { Badge, Card } from "../../components/Page";
import { type Column, PAGE_ROWS, Pager, Table, useOffset } from "../../components/Table";
import { bytes, count, rate } from "../../lib/format";
import { ReplicaBadges } from "./Replicas";
import { StreamStatus } from "./status";

export function Partitions({ account, partitions }: { account: string; partitions: Partition[] }) {
  const session = useSession();
  const offset = useOffset();
  const isMissing = ({ state, problems }: Partition) => !state && problems.length === 0;
  const columns: Column<Partition>[] = [
    {
      title: "Partition",
      cell: (one) =>
        isMissing(one) ? one.index : <a href={streamLink(session, account, one.name)}>{one.index}</a>,
    },
    {
      title: "Status",
      cell: (one) =>
        isMissing(one) ? <Badge tone="bad">Not reported</Badge> : <StreamStatus stream={one} />,
    },
    { title: "Replicas", kind: "fill", cell: (one) => <ReplicaBadges stream={one} /> },
    { title: "Messages", kind: "number", cell: ({ state }) => count(state?.messages) },
    { title: "Size", kind: "number", optional: true, cell: ({ state }) => bytes(state?.bytes) },
    { title: "Rate", kind: "number", optional: true, cell: (one) => rate(one.rate ?? undefined) },
    { title: "End offset", kind: "number", optional: true, cell: ({ state }) => count(state?.last_seq) },
  ];
  return (
    <Card title="Partitions">
      <Table
        label="Partitions"
        columns={columns}
        rows={partitions.slice(offset, offset + PAGE_ROWS)}
        rowKey={({ name }) => name}
      />
      <Pager total={partitions.length} />
    </Card>
  );
}

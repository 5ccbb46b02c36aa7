import type { Stream } from "../../api/streams";
import { Badge } from "../../components/Page";

export function StreamStatus({
  stream: { problems, cluster, partition_count },
}: {
  stream: Pick<Stream, "problems" | "cluster" | "partition_count">;
}) {
  if (problems.length === 0) return <Badge tone="good">Healthy</Badge>;
  // Each partition has a leader of its own.
  const lacksLeader = partition_count === undefined && !cluster?.leader;
  return (
    <Badge tone={lacksLeader ? "bad" : "warn"} title={problems.join("\n")}>
      {lacksLeader ? "No leader" : "Degraded"}
    </Badge>
  );
}

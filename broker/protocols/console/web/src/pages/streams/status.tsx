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

/** Marks a stream that acknowledges publishes before they are synced. A standby only keeps the option for its promotion. */
export function FsyncBadge({ stream }: { stream: Stream | undefined }) {
  if (stream?.config.metadata?.["levee.fsync"] !== "background") return null;
  if (stream.config.mirror || stream.config.storage === "memory") return null;
  return (
    <Badge
      tone="info"
      title="Publishes are acknowledged before they are synced, so a power cut can lose the newest."
    >
      Background sync
    </Badge>
  );
}

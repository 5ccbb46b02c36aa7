import type { Condition, Stream } from "../../api/streams";
import { Badge, type Tone } from "../../components/Page";
import { plural } from "../../lib/format";
import { visible } from "../../lib/invisible";

const TONES: Record<Condition, Tone> = { working: "good", "at risk": "warn", down: "bad" };

export function StreamStatus({
  stream: { condition, problems },
}: {
  stream: Pick<Stream, "condition" | "problems">;
}) {
  const title = problems.map(visible).join("\n");
  return (
    <span class="inline">
      <Badge tone={TONES[condition]} title={title}>
        {condition.charAt(0).toUpperCase() + condition.slice(1)}
      </Badge>
      {condition === "working" && problems.length > 0 && (
        <Badge tone="warn" title={title}>
          {plural(problems.length, "warning")}
        </Badge>
      )}
    </span>
  );
}

/** Whether it acknowledges publishes before they are synced. A standby only keeps the option for its promotion. */
export function syncsInBackground({ config }: Stream): boolean {
  return config.metadata?.["levee.fsync"] === "background" && !config.mirror && config.storage !== "memory";
}

export function FsyncBadge({ stream }: { stream: Stream | undefined }) {
  if (!stream || !syncsInBackground(stream)) return null;
  return (
    <Badge
      tone="info"
      title="Publishes are acknowledged before they are synced, so a power cut can lose the newest."
    >
      Background sync
    </Badge>
  );
}

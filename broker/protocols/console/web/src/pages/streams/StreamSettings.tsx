import type { ConsumerLimits, Stream } from "../../api/streams";
import {
  countLimit,
  duration,
  durationLimit,
  type FieldDefinition,
  fieldSettings,
  SettingsCard,
  SettingsTable,
  sizeLimit,
  useOptionLabel,
} from "../../components/Settings";
import { syncsInBackground } from "./status";

const FSYNC = "levee.fsync";
/** The default, unless the maximum age is shorter. */
const DUPLICATE_WINDOW = 120e9;
/** The page shows these elsewhere. */
const SHOWN = ["name", "description", "subjects", "metadata"];

function fieldsOf(isPartitioned: boolean): Record<string, FieldDefinition> {
  const each = isPartitioned ? " of each partition" : "";
  return {
    retention: { label: "Retention", standard: "limits" },
    storage: { label: "Storage", standard: "file" },
    num_replicas: { label: "Replicas", standard: 1 },
    max_age: { label: "Maximum age", show: durationLimit, standard: 0 },
    max_bytes: { label: `Maximum size${each}`, show: sizeLimit, standard: -1 },
    max_msgs: { label: `Maximum messages${each}`, show: countLimit, standard: -1 },
    max_msgs_per_subject: { label: "Maximum messages of a subject", show: countLimit, standard: -1 },
    max_msg_size: { label: "Largest message", show: sizeLimit, standard: -1 },
    max_consumers: { label: "Maximum consumers", show: countLimit, standard: -1 },
    discard: { label: "At a limit, discards", standard: "old" },
    duplicate_window: { label: "Duplicate window", show: duration },
    compression: { label: "Compression", standard: "none" },
    allow_direct: { label: "Direct gets" },
    allow_rollup_hdrs: { label: "Rollups" },
    allow_msg_ttl: { label: "TTLs of messages" },
    deny_delete: { label: "Denies deletes" },
    deny_purge: { label: "Denies purges" },
    placement: { label: "Placement" },
    mirror: { label: "Mirror" },
    sources: { label: "Sources" },
    republish: { label: "Republish" },
    subject_delete_marker_ttl: { label: "Lifetime of delete markers", show: duration },
    consumer_limits: { label: "Limits of consumers", show: consumerLimits },
  };
}

export function StreamSettings({ stream }: { stream: Stream }) {
  const { config } = stream;
  const labelOf = useOptionLabel("stream");
  const options = Object.entries(config.metadata ?? {})
    .filter(([key]) => key.startsWith("levee."))
    .map(([key, value = ""]) => ({
      key,
      label: labelOf(key),
      value,
      source: "Option",
      note:
        key === FSYNC && value === "background" && !syncsInBackground(stream)
          ? "It has no effect on a mirror or in memory."
          : undefined,
    }));
  const fields = Object.fromEntries(Object.entries(config).filter(([key]) => !SHOWN.includes(key)));
  const defaultWindow = Math.min(DUPLICATE_WINDOW, Number(config.max_age) || Infinity);
  const ofFields = fieldSettings(fields, fieldsOf(stream.partitions !== undefined), "Stream")
    // The option takes precedence.
    .filter(({ key }) => key !== "compression" || !config.metadata?.["levee.compression"])
    .map((setting) =>
      setting.key === "duplicate_window" && config.duplicate_window === defaultWindow
        ? { ...setting, source: undefined }
        : setting,
    );
  return (
    <SettingsCard config={config}>
      <SettingsTable settings={[...ofFields, ...options]} />
    </SettingsCard>
  );
}

function consumerLimits({ max_ack_pending, inactive_threshold }: ConsumerLimits): string {
  const limits = [
    max_ack_pending && `${countLimit(max_ack_pending)} unacknowledged`,
    inactive_threshold && `deleted when unused for ${duration(inactive_threshold)}`,
  ];
  return limits.filter(Boolean).join(", ");
}

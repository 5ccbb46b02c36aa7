import { get } from "../../api/client";
import type { Consumer, ConsumerLimits } from "../../api/streams";
import {
  countLimit,
  duration,
  durationLimit,
  type FieldDefinition,
  fieldSettings,
  type Setting,
  SettingsCard,
  SettingsTable,
  sizeLimit,
  useOptionLabel,
} from "../../components/Settings";
import { Loaded, Notice } from "../../components/States";
import { localTime } from "../../lib/format";
import type { Int } from "../../lib/json";
import { useQuery } from "../../lib/query";

interface InEffect {
  options: Record<string, { value: string; source: keyof typeof SOURCES }>;
  /** Null if the user may not see the stream. */
  consumer_limits: ConsumerLimits | null;
}

const SOURCES = { field: "Consumer", consumer: "Consumer’s option", stream: "Stream’s option" };
const MAX_DELIVER = "levee.max_deliver";
/** The page shows these elsewhere. */
const SHOWN = ["name", "durable_name", "filter_subject", "filter_subjects", "pause_until", "metadata"];

const FIELDS: Record<string, FieldDefinition> = {
  description: { label: "Description" },
  deliver_policy: { label: "Starts at", standard: "all" },
  opt_start_seq: { label: "Start sequence" },
  opt_start_time: { label: "Start time", show: localTime },
  ack_policy: { label: "Acknowledgments" },
  ack_wait: { label: "Ack wait", show: duration },
  backoff: { label: "Backoff", show: (waits: Int[]) => waits.map(duration).join(", ") },
  max_deliver: { label: "Maximum deliveries", show: countLimit, standard: -1 },
  max_ack_pending: { label: "Maximum unacknowledged", show: countLimit },
  max_waiting: { label: "Maximum waiting requests", show: countLimit },
  max_batch: { label: "Largest batch", show: countLimit },
  max_bytes: { label: "Largest batch in bytes", show: sizeLimit },
  max_expires: { label: "Longest pull request", show: durationLimit },
  deliver_subject: { label: "Deliver subject" },
  deliver_group: { label: "Queue group" },
  idle_heartbeat: { label: "Heartbeat", show: duration },
  inactive_threshold: { label: "Deleted when unused for", show: duration },
  priority_timeout: { label: "Pin timeout", show: duration },
  replay_policy: { label: "Replay", standard: "instant" },
};

/** The server fills these in only where they apply. */
const DEFAULTS: Record<string, unknown> = { ack_wait: 30e9, max_ack_pending: 1000, max_waiting: 512 };

export function ConsumerSettings({ consumer }: { consumer: Consumer }) {
  const { account, stream_name: stream, name, config } = consumer;
  const labelOf = useOptionLabel("consumer");
  const query = useQuery([account, stream, name], (signal) =>
    get<InEffect>("settings", { account, stream, consumer: name }, signal),
  );
  return (
    <SettingsCard config={config}>
      <Loaded query={query}>
        {(inEffect) => (
          <>
            {!inEffect.consumer_limits && (
              <Notice tone="info">
                You may not see the stream, so its defaults for consumers are left out.
              </Notice>
            )}
            <SettingsTable settings={settingsOf(consumer, inEffect, labelOf)} />
          </>
        )}
      </Loaded>
    </SettingsCard>
  );
}

function settingsOf(
  { config }: Consumer,
  { options: { [MAX_DELIVER]: limit, ...options }, consumer_limits }: InEffect,
  labelOf: (key: string) => string | undefined,
): Setting[] {
  const fields = Object.fromEntries(Object.entries(config).filter(([key]) => !SHOWN.includes(key)));
  const ofStream: Record<string, unknown> = { ...consumer_limits };
  const withSource = (setting: Setting): Setting => {
    const { key } = setting;
    if (key === "max_deliver" && limit) {
      const value = countLimit(Number(limit.value));
      const note = setting.source && value !== setting.value ? `Overrides the field’s ${setting.value}.` : "";
      return { ...setting, value, source: SOURCES[limit.source], note };
    }
    if (key === "ack_wait" && config.backoff) return { ...setting, source: "First backoff" };
    if (key in ofStream && config[key] === ofStream[key]) return { ...setting, source: "Stream’s limit" };
    return key in DEFAULTS && config[key] === DEFAULTS[key] ? { ...setting, source: undefined } : setting;
  };
  return [
    ...fieldSettings(fields, FIELDS, SOURCES.field).map(withSource),
    ...Object.entries(options).map(([key, { value, source }]) => ({
      key,
      label: labelOf(key),
      value,
      source: SOURCES[source],
    })),
  ];
}

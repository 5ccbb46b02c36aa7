/** Creating and editing a stream. The form of buckets shares its parts. */

import { createStream, jetstream } from "../../api/client";
import { useSession } from "../../api/session";
import type { StreamConfig } from "../../api/streams";
import {
  choiceField,
  type ConfigField,
  ConfigForm,
  limitField,
  textField,
} from "../../components/ConfigForm";
import {
  creation,
  lostProtection,
  optionFieldsOf,
  revision,
  useOptionFields,
} from "../../components/options";
import { href, navigate } from "../../lib/router";
import { COUNT, DURATION, readLimit, readSubjects, SIZE } from "../../lib/units";

type Field = ConfigField<StreamConfig>;

const LIMITS = ["max_age", "max_bytes", "max_msgs", "max_msgs_per_subject"] as const;
/** Compaction deletes messages, and partitions cannot be removed. */
const LASTING_OPTIONS = ["levee.kafka.cleanup.policy", "levee.partitions"];

export const UNITS_NOTE = "Write ages as 30m, 12h or 7d, and sizes as 512 MiB or 10 GiB.";
export const DESCRIPTION: Field = { ...textField("Description", "description"), isWide: true };
export const REPLICAS: Field = {
  label: "Replicas",
  options: { 1: "1", 2: "2", 3: "3", 4: "4", 5: "5" },
  show: ({ num_replicas = 1 }) => String(num_replicas),
  read: (text) => ({ num_replicas: Number(text) }),
};
export const STORAGE: Field = {
  ...choiceField("Storage", "storage", { file: "File", memory: "Memory" }),
  isFixed: true,
};
export const MAXIMUM_SIZE: Field = limitField("Maximum size", "max_bytes", SIZE, -1);

export function ageField(label: string): Field {
  return {
    ...limitField(label, "max_age", DURATION, 0),
    read: (text, { duplicate_window = 0 }) => {
      const max_age = readLimit(label, text, DURATION) ?? 0;
      // The server refuses a duplicate window that is longer than the age.
      return max_age > 0 && duplicate_window > max_age ? { max_age, duplicate_window: max_age } : { max_age };
    },
  };
}

const FIELDS: Field[] = [
  {
    label: "Name",
    isWide: true,
    isFixed: true,
    show: ({ name }) => name,
    read: (text) => ({ name: text.trim() }),
  },
  {
    label: "Subjects",
    isWide: true,
    placeholder: "orders.>",
    hint: "Separated by spaces or commas. The wildcards * and > are allowed.",
    show: ({ subjects = [] }) => subjects.join(" "),
    read: (text, { subjects = [] }) => ({ subjects: readSubjects(text, subjects) }),
  },
  DESCRIPTION,
  REPLICAS,
  STORAGE,
  choiceField("Retention", "retention", { limits: "Limits", interest: "Interest", workqueue: "Work queue" }),
  ageField("Maximum age"),
  MAXIMUM_SIZE,
  limitField("Maximum messages", "max_msgs", COUNT, -1),
  limitField("Maximum per subject", "max_msgs_per_subject", COUNT, -1),
  choiceField("At a limit", "discard", { old: "Discard old", new: "Refuse new" }),
  {
    ...limitField("Duplicate window", "duplicate_window", DURATION, 0, "2m"),
    hint: "A lower maximum age shortens it.",
  },
];

/** Edits `current`, or creates a stream without it. */
export function StreamForm({ current }: { current?: StreamConfig }) {
  const num_replicas = useSession().default_replicas;
  const optionFields = useOptionFields<StreamConfig>("stream", /^levee\.(key|partitions)$/);
  const partitioning =
    current && !mayHavePartitions(current)
      ? []
      : optionFieldsOf<StreamConfig>("stream", ["levee.partitions", "levee.key"]);
  const save = async (config: StreamConfig) => {
    if (current) {
      await updateStream(current, config);
      return `Saved ${current.name}.`;
    }
    await createStream(creation(config), `The stream ${config.name}`);
    navigate(href(["streams", config.name]));
    return `Created ${config.name}.`;
  };
  return (
    <ConfigForm<StreamConfig>
      kind="stream"
      name={current?.name}
      initial={current ?? { name: "", subjects: [], retention: "limits", storage: "file", num_replicas }}
      fields={[...FIELDS, ...partitioning]}
      optionFields={optionFields}
      note={UNITS_NOTE}
      save={save}
      danger={dangerOf}
    />
  );
}

function mayHavePartitions({ name, mirror, sources }: StreamConfig): boolean {
  return !mirror && !sources && !/^(KV|OBJ)_/.test(name);
}

export async function updateStream(before: StreamConfig, after: StreamConfig): Promise<void> {
  const { config } = await jetstream<{ config: StreamConfig }>(`STREAM.INFO.${before.name}`);
  await jetstream(`STREAM.UPDATE.${before.name}`, revision(config, before, after));
}

export function dangerOf(before: StreamConfig, after: StreamConfig): string | false {
  const bound = (config: StreamConfig, key: (typeof LIMITS)[number]) => {
    const value = config[key] ?? 0;
    return value > 0 ? value : Infinity;
  };
  const isDestructive =
    LIMITS.some((key) => bound(after, key) < bound(before, key)) ||
    (after.num_replicas ?? 1) < (before.num_replicas ?? 1) ||
    LASTING_OPTIONS.some((key) => after.metadata?.[key] !== before.metadata?.[key]) ||
    after.retention !== before.retention ||
    (after.sealed === true && !before.sealed);
  return isDestructive
    ? "This change can delete messages or replicas, or cannot be undone."
    : lostProtection("stream", before, after);
}

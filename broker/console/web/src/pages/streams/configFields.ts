/** The fields of the stream form, and how they map to a configuration. */

import type { StreamConfig } from "../../api/streams";
import { COUNT, DURATION, type Quantity, readLimit, showLimit, SIZE } from "../../lib/units";

export interface ConfigField {
  label: string;
  show: (config: StreamConfig) => string;
  /** Throws an error that names the field if the text is not valid. */
  read: (text: string) => Partial<StreamConfig>;
  options?: Record<string, string>;
  placeholder?: string;
  hint?: string;
  /** It cannot change after the stream is created. */
  isFixed?: boolean;
}

/** The text of the fields that the user has edited. */
export type Edits = ReadonlyMap<ConfigField, string>;

const LIMITS = ["max_age", "max_bytes", "max_msgs", "max_msgs_per_subject"] as const;

export const MAIN_FIELDS: ConfigField[] = [
  { label: "Name", isFixed: true, show: ({ name }) => name, read: (text) => ({ name: text.trim() }) },
  {
    label: "Subjects",
    placeholder: "orders.>",
    hint: "Separated by spaces. The wildcards * and > are allowed.",
    show: ({ subjects = [] }) => subjects.join(" "),
    read: (text) => ({ subjects: text.split(/,?\s+/).filter(Boolean) }),
  },
  {
    label: "Description",
    show: ({ description = "" }) => description,
    read: (description) => ({ description }),
  },
];

export const OTHER_FIELDS: ConfigField[] = [
  {
    label: "Replicas",
    options: { 1: "1", 2: "2", 3: "3", 4: "4", 5: "5" },
    show: ({ num_replicas = 1 }) => String(num_replicas),
    read: (text) => ({ num_replicas: Number(text) }),
  },
  { ...choice("Storage", "storage", { file: "File", memory: "Memory" }), isFixed: true },
  choice("Retention", "retention", { limits: "Limits", interest: "Interest", workqueue: "Work queue" }),
  limit("Maximum age", "max_age", DURATION, 0),
  limit("Maximum size", "max_bytes", SIZE, -1),
  limit("Maximum messages", "max_msgs", COUNT, -1),
  limit("Maximum per subject", "max_msgs_per_subject", COUNT, -1),
  choice("At a limit", "discard", { old: "Discard old", new: "Refuse new" }),
  { ...limit("Duplicate window", "duplicate_window", DURATION, 0), placeholder: "2m" },
];

/** Changes only what was edited, so the fields that the form does not know stay as they are. */
export function applyEdits(config: StreamConfig, edits: Edits): StreamConfig {
  return [...edits].reduce((edited, [field, text]) => ({ ...edited, ...field.read(text) }), config);
}

/** Whether an update can delete messages or copies of them, or cannot be undone. */
export function isDestructive(before: StreamConfig, after: StreamConfig): boolean {
  const bound = (config: StreamConfig, key: (typeof LIMITS)[number]) => {
    const value = config[key] ?? 0;
    return value > 0 ? value : Infinity;
  };
  return (
    LIMITS.some((key) => bound(after, key) < bound(before, key)) ||
    (after.num_replicas ?? 1) < (before.num_replicas ?? 1) ||
    after.retention !== before.retention ||
    (after.sealed === true && !before.sealed)
  );
}

function choice(
  label: string,
  key: "storage" | "retention" | "discard",
  options: Record<string, string>,
): ConfigField {
  return {
    label,
    options,
    show: (config) => config[key] ?? Object.keys(options)[0] ?? "",
    read: (text) => ({ [key]: text }),
  };
}

function limit(
  label: string,
  key: (typeof LIMITS)[number] | "duplicate_window",
  quantity: Quantity,
  unlimited: number,
): ConfigField {
  return {
    label,
    placeholder: "unlimited",
    show: (config) => showLimit(config[key], quantity),
    read: (text) => ({ [key]: readLimit(label, text, quantity) ?? unlimited }),
  };
}

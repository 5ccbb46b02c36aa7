/** The settings of a stream or consumer: the values in effect with their sources, or the configuration as it is stored. */

import type { ComponentChildren } from "preact";

import { useSession } from "../api/session";
import { bytes, count } from "../lib/format";
import { type Int, isObject, toJson } from "../lib/json";
import { replaceParams, useRoute } from "../lib/router";
import { DURATION, showLimit } from "../lib/units";
import { CopyButton, Json } from "./Code";
import { Segments } from "./Field";
import { Card } from "./Page";
import { type Column, Table } from "./Table";
import { Text } from "./Text";

export interface Setting {
  /** The field of the configuration, or the key in its metadata. */
  key: string;
  label?: string;
  value: string;
  /** None for the default value. */
  source?: string;
  note?: string;
}

export interface FieldDefinition {
  label: string;
  show?: (value: never) => string;
  /** The server's default. A field that has one is listed even if the configuration omits it. */
  standard?: unknown;
}

const VIEWS = { effect: "In effect", json: "JSON" };

const COLUMNS: Column<Setting>[] = [
  {
    title: "Setting",
    cell: ({ key, label }) => (
      <span class="config-name" title={key}>
        <Text value={label ?? key} />
      </span>
    ),
  },
  {
    title: "Value",
    kind: "fill",
    cell: ({ value, note }) => (
      <div class="wrapped">
        <Text value={value} />
        {note && <div class="muted">{note}</div>}
      </div>
    ),
  },
  { title: "Source", cell: ({ source }) => source ?? <span class="muted">Default</span> },
];

/** `children` are shown instead of the JSON. */
export function SettingsCard({ config, children }: { config: unknown; children: ComponentChildren }) {
  const { settings: view = "effect" } = useRoute().params;
  const actions = (
    <>
      {view === "json" && <CopyButton text={toJson(config, 2)} />}
      <Segments<string>
        label="View of the settings"
        value={view}
        options={VIEWS}
        onChange={(view) => replaceParams({ settings: view === "json" ? view : undefined })}
      />
    </>
  );
  return (
    <Card title="Settings" actions={actions}>
      {view === "json" ? <Json label="Configuration as JSON" text={toJson(config)} /> : children}
    </Card>
  );
}

/** Lists the defaults last. */
export function SettingsTable({ settings }: { settings: Setting[] }) {
  const rows = settings.toSorted((one, other) => Number(!one.source) - Number(!other.source));
  return <Table label="Settings" columns={COLUMNS} rows={rows} rowKey={({ key }) => key} />;
}

/** The fields that have a default or a value. One without a definition is listed under its own name. */
export function fieldSettings(
  fields: Record<string, unknown>,
  definitions: Record<string, FieldDefinition>,
  source: string,
): Setting[] {
  return [...new Set([...Object.keys(definitions), ...Object.keys(fields)])].flatMap((key) => {
    const { label, show = plain, standard } = definitions[key] ?? {};
    const value = fields[key] ?? standard;
    if (standard === undefined && isUnset(value)) return [];
    return { key, label, value: show(value as never), source: value === standard ? undefined : source };
  });
}

/** Finds the title of an option in the server's table. */
export function useOptionLabel(scope: "stream" | "consumer"): (key: string) => string | undefined {
  const options = useSession().options[scope];
  return (wanted) => options.find(({ key }) => key === wanted)?.label;
}

/** Exact, because a rounded limit would look like another one. */
export function duration(nanos: Int): string {
  return showLimit(nanos, DURATION).replace(/[a-z]+$/, (unit) => ` ${unit === "m" ? "min" : unit}`) || "0 s";
}

const orUnlimited = (show: (value: Int) => string) => (value: Int) => (value > 0 ? show(value) : "unlimited");
export const countLimit = orUnlimited(count);
export const sizeLimit = orUnlimited(bytes);
export const durationLimit = orUnlimited(duration);

function isUnset(value: unknown): boolean {
  return !value || (typeof value === "object" && Object.values(value).every(isUnset));
}

function plain(value: unknown): string {
  if (typeof value === "boolean") return value ? "yes" : "no";
  if (Array.isArray(value)) return value.map(plain).join(value.some(isObject) ? "; " : ", ");
  if (!isObject(value)) return String(value);
  const members = Object.entries(value).filter(([, member]) => !isUnset(member));
  return members.map(([name, member]) => `${name}: ${plain(member)}`).join(", ");
}

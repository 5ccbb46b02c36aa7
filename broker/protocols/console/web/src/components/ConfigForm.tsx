/** A dialog that creates or edits a configuration, in a form or as JSON. */

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

import { type Int, isObject, parseJson, toJson } from "../lib/json";
import { asError } from "../lib/query";
import { type Quantity, readLimit, showLimit } from "../lib/units";
import { FormDialog } from "./Dialog";
import { Input, Segments, Select } from "./Field";
import { Notice } from "./States";

export interface ConfigField<Config> {
  label: string;
  show: (config: Config) => string;
  /** The settings that the text changes. Throws an error that names the field if it is not valid. */
  read: (text: string, config: Config) => Partial<Config>;
  options?: Record<string, string>;
  placeholder?: string;
  hint?: string;
  /** Makes it a text area of this many lines. */
  rows?: number;
  /** It takes the dialog's whole width, above the other fields. */
  isWide?: boolean;
  /** It cannot change after the creation. */
  isFixed?: boolean;
  /** Says what takes effect in its place, if anything does. It cannot be changed then. */
  override?: (config: Config) => string | undefined;
}

/** The texts of the fields that the user has edited, by label. */
type Edits = ReadonlyMap<string, string>;

interface ConfigFormProps<Config> {
  /** What it configures, such as "stream". */
  kind: string;
  /** The name of what is edited. Without it, the form creates. */
  name?: string;
  initial: Config;
  fields: ConfigField<Config>[];
  /** The fields of Levee's options, which are folded away until one has a value. */
  optionFields?: ConfigField<Config>[];
  note: string;
  /** Returns the text that confirms it. */
  save: (config: Config) => Promise<string>;
  /** Why an edit needs the name typed, if it does. */
  danger?: (before: Config, after: Config) => string | false;
  /** Controls above the configuration. */
  children?: ComponentChildren;
}

export function ConfigForm<Config extends object>({
  kind,
  name,
  initial,
  fields,
  optionFields = [],
  note,
  save,
  danger,
  children,
}: ConfigFormProps<Config>) {
  const [base, setBase] = useState(initial);
  const [edits, setEdits] = useState<Edits>(new Map());
  const [json, setJson] = useState<string>();
  const [switchError, setSwitchError] = useState<string>();
  const all = [...fields, ...optionFields];
  const edited = () => (json === undefined ? applyEdits(base, edits, all) : parseConfig(json, fields));
  const isNew = name === undefined;

  const switchTo = (editor: "form" | "json") => {
    try {
      const config = edited();
      setBase(config);
      setEdits(new Map());
      setJson(editor === "json" ? toJson(config, 2) : undefined);
      setSwitchError(undefined);
    } catch (error) {
      setSwitchError(asError(error).message);
    }
  };
  let draft: Config | undefined;
  try {
    draft = edited();
  } catch {
    // Invalid input is reported when it is submitted.
  }
  const warning = !isNew && draft && danger?.(initial, draft);
  const submit = async () => {
    const config = edited();
    for (const { label, show, override } of all) {
      const reason = show(config) !== show(initial) && override?.(config);
      if (reason && !isNew) throw new Error(`A change of “${label}” would have no effect. ${reason}`);
    }
    return save(config);
  };
  const control = (field: ConfigField<Config>) => {
    const { label, options, placeholder, hint, rows } = field;
    const override = field.override?.(draft ?? base);
    const props = {
      label,
      hint: override ?? hint,
      value: edits.get(label) ?? field.show(base),
      disabled: (field.isFixed === true && !isNew) || (override !== undefined && !edits.has(label)),
      onChange: (text: string) => setEdits((edits) => new Map(edits).set(label, text)),
    };
    return options ? (
      <Select
        key={label}
        options={{ ...options, [props.value]: options[props.value] ?? props.value }}
        {...props}
      />
    ) : (
      <Input key={label} placeholder={placeholder} rows={rows} {...props} />
    );
  };

  return (
    <FormDialog
      title={isNew ? `Create ${kind}` : `Edit ${name}`}
      submit={isNew ? "Create" : "Save"}
      confirm={warning ? name : undefined}
      action={submit}
    >
      {children}
      <Segments
        label="Editor"
        value={json === undefined ? "form" : "json"}
        options={{ form: "Form", json: "JSON" }}
        onChange={switchTo}
      />
      {switchError && <Notice tone="bad">{switchError}</Notice>}
      {json === undefined ? (
        <>
          {fields.filter(({ isWide }) => isWide).map(control)}
          <div class="fields">{fields.filter(({ isWide }) => !isWide).map(control)}</div>
          <small>{note} JSON has the other settings.</small>
          {optionFields.length > 0 && (
            <details class="options" open={optionFields.some((field) => field.show(base))}>
              <summary>Options</summary>
              <div class="fields">{optionFields.map(control)}</div>
            </details>
          )}
        </>
      ) : (
        <Input label="Configuration" rows={18} value={json} onChange={setJson} />
      )}
      {warning && <Notice tone="warn">{warning}</Notice>}
    </FormDialog>
  );
}

/** An update replaces a whole configuration, so the changes go on top of the latest one, which may be newer than the form. */
export function rebase<Config extends Record<string, unknown>>(
  latest: Config,
  before: Config,
  after: Config,
): Config {
  const changed = Object.keys({ ...before, ...after }).filter(
    (key) => toJson(before[key]) !== toJson(after[key]),
  );
  return { ...latest, ...Object.fromEntries(changed.map((key) => [key, after[key]])) };
}

/** A field for the text at `key`. An empty one removes the setting. */
export function textField<Config>(label: string, key: keyof Config): ConfigField<Config> {
  return {
    label,
    show: (config) => (config[key] as string | undefined) ?? "",
    read: (text) => ({ [key]: text.trim() || undefined }) as Partial<Config>,
  };
}

/** A field for one of `options`, of which the first is the server's default. */
export function choiceField<Config>(
  label: string,
  key: keyof Config,
  options: Record<string, string>,
): ConfigField<Config> {
  const field = textField(label, key);
  return { ...field, options, show: (config) => field.show(config) || (Object.keys(options)[0] ?? "") };
}

/** A field for a count, size or duration. An empty one is saved as `unset`. */
export function limitField<Config>(
  label: string,
  key: keyof Config,
  quantity: Quantity,
  unset: number | undefined,
  placeholder = "unlimited",
): ConfigField<Config> {
  return {
    label,
    placeholder,
    show: (config) => showLimit(config[key] as Int | undefined, quantity),
    read: (text) => ({ [key]: readLimit(label, text, quantity) ?? unset }) as Partial<Config>,
  };
}

/** Changes only what was edited, so the settings that the form does not know stay as they are. A later field prevails. */
function applyEdits<Config>(config: Config, edits: Edits, fields: ConfigField<Config>[]): Config {
  return fields.reduce((edited, { label, read }) => {
    const text = edits.get(label);
    return text === undefined ? edited : { ...edited, ...read(text, edited) };
  }, config);
}

/** Checks what the form relies on. The server checks the rest. */
function parseConfig<Config>(text: string, fields: ConfigField<Config>[]): Config {
  const config = parseJson(text);
  if (!isObject(config)) throw new Error("The configuration must be a JSON object.");
  const isShown = (field: ConfigField<Config>) => {
    try {
      return typeof field.show(config as Config) === "string";
    } catch {
      return false;
    }
  };
  const wrong = fields.find((field) => !isShown(field));
  if (wrong) throw new Error(`${wrong.label} is missing or has the wrong type in the JSON.`);
  return config as Config;
}

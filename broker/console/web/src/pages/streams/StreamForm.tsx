/** Creating and editing a stream, in a form or as JSON. */

import { useState } from "preact/hooks";

import { checkName, jetstream } from "../../api/client";
import type { StreamConfig } from "../../api/streams";
import { FormDialog } from "../../components/Dialog";
import { Input, Segments, Select } from "../../components/Field";
import { Notice } from "../../components/States";
import { isObject, parseJson, toJson } from "../../lib/json";
import { asError } from "../../lib/query";
import { href, navigate } from "../../lib/router";
import {
  applyEdits,
  type ConfigField,
  type Edits,
  isDestructive,
  MAIN_FIELDS,
  OTHER_FIELDS,
} from "./configFields";

const NEW: StreamConfig = { name: "", subjects: [], retention: "limits", storage: "file", num_replicas: 1 };

/** Edits `current`, or creates a stream without it. */
export function StreamForm({ current }: { current?: StreamConfig }) {
  const [base, setBase] = useState(current ?? NEW);
  const [edits, setEdits] = useState<Edits>(new Map());
  const [json, setJson] = useState<string>();
  const [switchError, setSwitchError] = useState<string>();
  const edited = () => (json === undefined ? applyEdits(base, edits) : parseConfig(json));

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
  const control = (field: ConfigField) => {
    const { label, options, placeholder, hint } = field;
    const props = {
      label,
      hint,
      value: edits.get(field) ?? field.show(base),
      disabled: field.isFixed && current !== undefined,
      onChange: (text: string) => setEdits(new Map(edits).set(field, text)),
    };
    return options ? (
      <Select key={label} options={options} {...props} />
    ) : (
      <Input key={label} placeholder={placeholder} {...props} />
    );
  };
  const confirm = current && wouldBeDestructive(current, edited) ? current.name : undefined;

  return (
    <FormDialog
      title={current ? `Edit ${current.name}` : "Create stream"}
      submit={current ? "Save" : "Create"}
      confirm={confirm}
      action={() => (current ? update(current, edited()) : create(edited()))}
    >
      <Segments
        label="Editor"
        value={json === undefined ? "form" : "json"}
        options={{ form: "Form", json: "JSON" }}
        onChange={switchTo}
      />
      {switchError && <Notice tone="bad">{switchError}</Notice>}
      {json === undefined ? (
        <>
          {MAIN_FIELDS.map(control)}
          <div class="fields">{OTHER_FIELDS.map(control)}</div>
          <small>
            Write ages as 30m, 12h or 7d, and sizes as 512 MiB or 10 GiB. JSON has the other settings.
          </small>
        </>
      ) : (
        <Input label="Configuration" rows={18} value={json} onChange={setJson} />
      )}
      {confirm !== undefined && (
        <Notice tone="warn">This change can delete messages or replicas, or cannot be undone.</Notice>
      )}
    </FormDialog>
  );
}

async function create(config: StreamConfig): Promise<string> {
  await jetstream(`STREAM.CREATE.${checkName("stream", config.name)}`, config);
  navigate(href(["streams", config.name]));
  return `Created ${config.name}.`;
}

/** An update replaces the whole configuration, so the changes go on top of the latest one, which may be newer than the form. */
async function update(before: StreamConfig, after: StreamConfig): Promise<string> {
  const { config } = await jetstream<{ config: StreamConfig }>(`STREAM.INFO.${before.name}`);
  const changed = Object.keys({ ...before, ...after }).filter(
    (key) => toJson(before[key]) !== toJson(after[key]),
  );
  await jetstream(`STREAM.UPDATE.${before.name}`, {
    ...config,
    ...Object.fromEntries(changed.map((key) => [key, after[key]])),
  });
  return `Saved ${before.name}.`;
}

function wouldBeDestructive(current: StreamConfig, edited: () => StreamConfig): boolean {
  try {
    return isDestructive(current, edited());
  } catch {
    // Invalid input is reported when it is submitted.
    return false;
  }
}

/** Checks what the form relies on. The server checks the rest. */
function parseConfig(text: string): StreamConfig {
  const config = parseJson(text);
  if (!isObject(config) || typeof config.name !== "string")
    throw new Error('The configuration must be a JSON object with a "name".');
  [...MAIN_FIELDS, ...OTHER_FIELDS].forEach((field) => {
    try {
      field.show(config as StreamConfig);
    } catch {
      throw new Error(`${field.label} has the wrong type in the JSON.`);
    }
  });
  return config as StreamConfig;
}

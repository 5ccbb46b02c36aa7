/** Creating, editing and deleting a trigger. */

import { useState } from "preact/hooks";

import { checkName } from "../../api/client";
import {
  deleteTrigger,
  filtersOf,
  putTrigger,
  readTrigger,
  type Trigger,
  type TriggerSpec,
} from "../../api/gateway";
import {
  choiceField,
  type ConfigField,
  ConfigForm,
  limitField,
  rebase,
  textField,
} from "../../components/ConfigForm";
import { FormDialog } from "../../components/Dialog";
import { Input, Select } from "../../components/Field";
import { isJson, parseJson, toJson } from "../../lib/json";
import { COUNT, readLimit } from "../../lib/units";

type Field = ConfigField<TriggerSpec>;

const NOTE = "The trigger will run with your permissions.";

const FIELDS: Field[] = [
  { ...textField("Sink", "sink"), isWide: true, hint: "An http(s):// URL, bus:NAME or subject:SUBJECT." },
  {
    label: "Filters",
    isWide: true,
    rows: 3,
    placeholder: '[{"exact": {"type": "order.created"}}]',
    hint: "A JSON list, all of which must match. Without any, every event does.",
    show: (spec) => (filtersOf(spec).length ? toJson(filtersOf(spec)) : ""),
    read: (text) => {
      const filters = text.trim() === "" ? [] : isJson(text) && parseJson(text);
      if (!Array.isArray(filters)) throw new Error("Filters must be a JSON list.");
      return { filters, filter: undefined };
    },
  },
  { ...textField("Transform", "transform"), isWide: true, rows: 2, placeholder: "none, or a jq program" },
  {
    ...textField("Start at", "from"),
    isFixed: true,
    placeholder: "new",
    hint: "new, all, last, a sequence or a time.",
    show: ({ from = "" }) => String(from),
  },
  choiceField("Format", "format", { binary: "Binary mode", json: "Structured mode" }),
  { ...choiceField("Order", "order", { none: "None", key: "By partition key" }), isFixed: true },
  limitField("Maximum in flight", "max_in_flight", COUNT, undefined, "64"),
  {
    label: "Retries",
    placeholder: "10",
    show: ({ delivery }) => String(delivery?.retry ?? ""),
    read: (text, { delivery }) => ({ delivery: { ...delivery, retry: readLimit("Retries", text, COUNT) } }),
  },
  {
    label: "During an outage",
    options: { hold: "Hold the events", deadLetter: "Make dead letters" },
    show: ({ delivery }) => delivery?.onOutage ?? "hold",
    read: (text, { delivery }) => ({
      delivery: { ...delivery, onOutage: text === "deadLetter" ? text : undefined },
    }),
  },
  {
    label: "Dead-letter sink",
    placeholder: "the bus's DEAD_ stream",
    show: ({ delivery }) => delivery?.deadLetterSink ?? "",
    read: (text, { delivery }) => ({ delivery: { ...delivery, deadLetterSink: text.trim() || undefined } }),
  },
];

export function CreateTriggerForm({ buses }: { buses: string[] }) {
  const [bus, setBus] = useState(buses[0] ?? "");
  const [name, setName] = useState("");
  const create = async (spec: TriggerSpec) => {
    await putTrigger({ bus, name: checkName("trigger", name.trim()) }, spec);
    return `Created ${name.trim()}.`;
  };
  return (
    <ConfigForm<TriggerSpec> kind="trigger" initial={{ sink: "" }} fields={FIELDS} note={NOTE} save={create}>
      <div class="fields">
        <Select
          label="Bus"
          options={Object.fromEntries(buses.map((bus) => [bus, bus]))}
          value={bus}
          onChange={setBus}
        />
        <Input label="Name" required value={name} onChange={setName} />
      </div>
    </ConfigForm>
  );
}

export function EditTriggerForm({ trigger }: { trigger: Trigger }) {
  const update = async (after: TriggerSpec) => {
    const { spec, etag } = await readTrigger(trigger);
    await putTrigger(trigger, rebase(spec, trigger.spec, after), etag);
    return `Saved ${trigger.name}.`;
  };
  return (
    <ConfigForm
      kind="trigger"
      name={trigger.name}
      initial={trigger.spec}
      fields={FIELDS}
      note="The trigger keeps its author. Saving resumes a paused one, and another sink needs its secrets again."
      save={update}
    />
  );
}

export function DeleteTriggerDialog({ trigger }: { trigger: Trigger }) {
  const remove = async () => {
    await deleteTrigger(trigger);
    return `Deleted ${trigger.name}.`;
  };
  return (
    <FormDialog title={`Delete ${trigger.name}`} submit="Delete" confirm={trigger.name} action={remove}>
      <p>This permanently deletes the trigger and its position. Its dead letters stay.</p>
    </FormDialog>
  );
}

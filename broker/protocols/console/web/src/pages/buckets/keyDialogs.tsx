/** Putting and deleting keys, which are publishes to the bucket's stream. */

import { useState } from "preact/hooks";

import { type Header, type Message, payload, publish } from "../../api/messages";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import { toHex } from "../../lib/bytes";
import { type Draft, draftBytes, EMPTY_DRAFT, PayloadInput } from "../messages/PayloadInput";

export function keySubject(bucket: string, key: string): string {
  return `$KV.${bucket}.${key}`;
}

/** Edits the `latest` revision of the key `name`, or puts any key without them. */
export function PutKeyDialog({ bucket, name, latest }: { bucket: string; name?: string; latest?: Message }) {
  const [key, setKey] = useState(name ?? "");
  const [draft, setDraft] = useState(latest ? draftOf(latest) : EMPTY_DRAFT);
  const put = async () => {
    if (!/^[-/=\w]+(\.[-/=\w]+)*$/.test(key))
      throw new Error("A key consists of letters, digits and - / _ =, with single dots between them.");
    // An edit fails if another client has written the key since it was read.
    const headers: Header[] = latest ? [["Nats-Expected-Last-Subject-Sequence", String(latest.seq)]] : [];
    const { seq } = await publish(keySubject(bucket, key), headers, draftBytes(draft));
    return `Stored ${key} as revision ${seq}.`;
  };
  return (
    <FormDialog
      title={name === undefined ? `Put a key in ${bucket}` : `Edit ${name}`}
      submit="Put"
      action={put}
    >
      <Input label="Key" required disabled={name !== undefined} value={key} onChange={setKey} />
      <PayloadInput label="Value" draft={draft} onChange={setDraft} />
    </FormDialog>
  );
}

/** A text area would turn carriage returns into line feeds, so such a value is edited in hex. */
function draftOf(message: Message): Draft {
  const text = message.data;
  return text === undefined || text.includes("\r")
    ? { encoding: "hex", text: toHex(payload(message)) }
    : { encoding: "text", text };
}

export function DeleteKeyDialog({ bucket, name }: { bucket: string; name: string }) {
  const remove = async () => {
    await publish(keySubject(bucket, name), [["KV-Operation", "DEL"]], new Uint8Array());
    return `Deleted ${name}.`;
  };
  return (
    <FormDialog title={`Delete ${name}`} submit="Delete" confirm={name} action={remove}>
      <p>Clients will no longer find this key. Its earlier values stay as far as the bucket keeps history.</p>
    </FormDialog>
  );
}

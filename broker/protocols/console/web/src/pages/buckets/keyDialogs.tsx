/** Putting and deleting keys, which are publishes to the bucket's stream. */

import { useState } from "preact/hooks";

import { ApiError } from "../../api/http";
import { type Header, type Message, payload, publish } from "../../api/messages";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import { Facts } from "../../components/Page";
import { type Bytes, toHex } from "../../lib/bytes";
import { refresh } from "../../lib/query";
import { type Draft, draftBytes, EMPTY_DRAFT, PayloadInput } from "../messages/PayloadInput";
import { keySubject, loadHistory, Value } from "./revisions";

const WRONG_LAST_SEQUENCE = 10071;

/**
 * Writes a key only if `seen` is still its latest revision. Otherwise `conflict` shows the newer one, which the next write
 * replaces.
 */
function useWrite(bucket: string, key: string, seen: Message | undefined) {
  const [newer, setNewer] = useState<Message | null>();
  const write = async (value: Bytes) => {
    const expected = newer === undefined ? seen?.seq : (newer?.seq ?? 0);
    const condition: Header[] =
      expected === undefined ? [] : [["Nats-Expected-Last-Subject-Sequence", String(expected)]];
    try {
      return await publish(keySubject(bucket, key), condition, value);
    } catch (error) {
      if (!(error instanceof ApiError && error.code === WRONG_LAST_SEQUENCE)) throw error;
      const [latest = null] = await loadHistory(bucket, key);
      setNewer(latest);
      refresh();
      throw new Error(
        `${key} has changed since you opened it, so nothing was written. Submit again to overwrite that change.`,
        { cause: error },
      );
    }
  };
  const conflict = newer !== undefined && (
    <Facts
      entries={
        newer
          ? [
              ["Current revision", String(newer.seq)],
              ["Current value", <Value key="value" message={newer} />],
            ]
          : [["Current value", "The key no longer exists."]]
      }
    />
  );
  return { write, conflict };
}

/** Edits the `latest` revision of the key `name`, or puts any key without them. */
export function PutKeyDialog({ bucket, name, latest }: { bucket: string; name?: string; latest?: Message }) {
  const [key, setKey] = useState(name ?? "");
  const [draft, setDraft] = useState(latest ? draftOf(latest) : EMPTY_DRAFT);
  const { write, conflict } = useWrite(bucket, key, latest);
  const put = async () => {
    if (!/^[-/=\w]+(\.[-/=\w]+)*$/.test(key))
      throw new Error("A key consists of letters, digits and - / _ =, with single dots between them.");
    const { seq } = await write(draftBytes(draft));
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
      {conflict}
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

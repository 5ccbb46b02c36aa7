/** Saves messages as JSON Lines, each as the API describes it. */

import { get } from "../../api/client";
import { hasStatus } from "../../api/http";
import type { Message } from "../../api/messages";
import { storingStream } from "../../api/streams";
import { useSubmit } from "../../components/Dialog";
import { Notice } from "../../components/States";
import { toast } from "../../components/Toasts";
import { download, fromText } from "../../lib/bytes";
import { bytes, count, plural } from "../../lib/format";
import { toJson } from "../../lib/json";
import { useRoute } from "../../lib/router";
import { useDecoder } from "./decoding";

const PAYLOAD_BYTES_MAX = 128 * 1024 * 1024;
/** Decoded payloads can be far longer than the stored ones. */
const DECODED_CHARACTERS_MAX = 128 * 1024 * 1024;

/** A list has only the start of a large payload. With `stream`, the rest is loaded from there. */
export function ExportButton({ messages, stream }: { messages: Message[]; stream?: string }) {
  const decoder = useDecoder(useRoute().params.view);
  const { onSubmit, isBusy, error } = useSubmit(async () => {
    const size = stream === undefined ? 0 : messages.reduce((sum, { size }) => sum + size, 0);
    if (size > PAYLOAD_BYTES_MAX)
      throw new Error(`The payloads have ${bytes(size)}, and an export at most ${bytes(PAYLOAD_BYTES_MAX)}.`);
    const lines = [];
    let cut = 0;
    let characters = 0;
    for (const listed of messages.toSorted(
      (a, b) => (a.partition ?? 0) - (b.partition ?? 0) || (a.seq < b.seq ? -1 : 1),
    )) {
      const message = listed.truncated && stream !== undefined ? await whole(stream, listed) : listed;
      const decoded = decoder?.decode(message);
      const extra =
        decoded &&
        (decoded.error === undefined ? { decoded: decoded.value } : { decode_error: decoded.error });
      const line = `${toJson({ ...message, ...extra })}\n`;
      if (extra && "decoded" in extra) characters += line.length;
      if (characters > DECODED_CHARACTERS_MAX)
        throw new Error(
          "The decoded payloads are too long for an export. Export fewer messages, or choose the text view.",
        );
      lines.push(line);
      cut += Number(message.truncated);
    }
    download(`${stream ?? "messages"}.jsonl`, ...lines.map(fromText));
    const note = cut ? `, ${count(cut)} with only the start of the payload` : "";
    toast(`Exported ${plural(lines.length, "message")}${note}.`);
  });
  return (
    <>
      {error && <Notice tone="bad">{error.message}</Notice>}
      <button
        disabled={messages.length === 0}
        aria-busy={isBusy}
        title="Saves these messages as JSON Lines."
        onClick={onSubmit}
      >
        Export
      </button>
    </>
  );
}

async function whole(stream: string, listed: Message): Promise<Message> {
  try {
    const { partition, offset, key, seq } = listed;
    return {
      ...(await get<Message>("message", { stream: storingStream(stream, partition), seq })),
      partition,
      offset,
      key,
    };
  } catch (error) {
    // It was removed after it was listed.
    if (hasStatus(error, 404)) return listed;
    throw error;
  }
}

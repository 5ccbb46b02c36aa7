/** The revisions of a key, which are messages of the bucket's stream. */

import { hasMore, header, type Message, scan } from "../../api/messages";
import { Badge } from "../../components/Page";
import { Preview } from "../messages/Payload";
import { HISTORY_MAX } from "./BucketForm";

export function keySubject(bucket: string, key: string): string {
  return `$KV.${bucket}.${key}`;
}

/** How a revision removed its key, if it did. */
export function removal(message: Message): string | undefined {
  const operation = header(message, "KV-Operation");
  if (operation === "DEL") return "Deleted";
  if (operation === "PURGE") return "Purged";
  const marker = header(message, "Nats-Marker-Reason");
  return marker && (marker === "MaxAge" ? "Expired" : "Deleted");
}

export function Value({ message }: { message: Message }) {
  const removed = removal(message);
  return removed ? <Badge>{removed}</Badge> : <Preview message={message} />;
}

/** The newest first. */
export async function loadHistory(bucket: string, key: string, signal?: AbortSignal): Promise<Message[]> {
  const read = (subject: string) =>
    scan({ stream: `KV_${bucket}`, subject, direction: "forward", limit: HISTORY_MAX }, signal);
  let page = await read(keySubject(bucket, key));
  // A mirror keeps the subjects of its origin's bucket.
  if (page.messages.length === 0) page = await read(keySubject("*", key));
  if (page.messages.length < HISTORY_MAX && hasMore(page))
    throw new Error("The key's history could not be read in time.");
  return page.messages.toReversed();
}

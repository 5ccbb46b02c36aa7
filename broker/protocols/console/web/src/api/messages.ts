/** Reading and publishing the messages of streams. */

import { type Bytes, fromBase64, fromText, toBase64 } from "../lib/bytes";
import type { Int } from "../lib/json";
import { get, post } from "./client";

export type Header = [name: string, value: string];

export interface Message {
  seq: Int;
  time: string;
  subject: string;
  /** Only a core message has one. */
  reply?: string;
  headers: Header[];
  size: number;
  truncated: boolean;
  data?: string;
  data_base64?: string;
  event?: Record<string, unknown>;
  /** Only in a page of a partitioned stream. */
  partition?: number;
  /** There, and with `keys`. The key is encoded as in the header `Kafka-Key`, and a null one is missing. */
  offset?: Int;
  key?: string;
}

export interface MessagePage {
  messages: Message[];
  next: Int;
  first_seq: Int;
  last_seq: Int;
}

/** A page of a partitioned stream, in the order of time. Its positions are cursors. */
export interface MergedPage {
  messages: Message[];
  partitions: number;
  start: string | null;
  next: string | null;
  remaining: Int;
  unavailable: number[];
}

export type AnyPage = MessagePage | MergedPage;

/** The time that a cursor stands for, in milliseconds, or `undefined` for any other position. */
export function cursorTime(position: string | undefined): number | undefined {
  const nanos = /^(\d+)_\d+_\d+$/.exec(position ?? "")?.[1];
  return nanos === undefined ? undefined : Number(nanos) / 1e6;
}

/** The messages that a view reads. */
export interface Selection {
  stream: string;
  subject?: string;
  /** Adds their keys and offsets. */
  keys?: "true";
  /** Only the dead letters of this consumer. */
  dead_stream?: string;
  dead_consumer?: string;
  /** Only the dead letters whose own or original subject matches this filter. */
  dead_subject?: string;
}

export interface Scan extends Selection {
  /** `all`, a sequence, a time or a cursor. By default a backward scan starts at the end. */
  from?: string | Int;
  direction: "forward" | "backward";
  limit: number;
}

/** How long a scan keeps asking for more while a filter matches little. */
const SCAN_MS = 3_000;

export function hasMore(page: AnyPage): boolean {
  if ("partitions" in page) return page.next !== null;
  return page.next > 0 && page.next >= page.first_seq && page.next <= page.last_seq;
}

/** Fills a page. The server bounds the work of one request, so a rare subject takes several. */
export async function scan(request: Scan, signal?: AbortSignal): Promise<AnyPage> {
  const deadline = performance.now() + SCAN_MS;
  let page = await get<AnyPage>("messages", { ...request }, signal);
  while (page.messages.length < request.limit && hasMore(page) && performance.now() < deadline) {
    const rest = { ...request, from: page.next ?? undefined, limit: request.limit - page.messages.length };
    const more = await get<AnyPage>("messages", rest, signal);
    const messages = [...page.messages, ...more.messages];
    page =
      "partitions" in page && "partitions" in more
        ? { ...more, start: page.start, messages }
        : { ...more, messages };
  }
  return page;
}

export function payload(message: Message): Bytes {
  return message.data_base64 === undefined ? fromText(message.data ?? "") : fromBase64(message.data_base64);
}

export function header(message: Message, name: string): string | undefined {
  return message.headers.find(([other]) => other.toLowerCase() === name.toLowerCase())?.[1];
}

/** Whether Kafka consumers get a null value. */
export function isTombstone(message: Message): boolean {
  return message.size === 0 && header(message, "Kafka-Tombstone") === "true";
}

export interface PubAck {
  stream: string;
  seq: Int;
  duplicate?: boolean;
}

/** With `stream`, the server refuses a subject that this stream does not capture. */
export function publish(subject: string, headers: Header[], data: Bytes, stream?: string): Promise<PubAck> {
  return post<PubAck>("publish", { subject, stream, headers, data_base64: toBase64(data) });
}

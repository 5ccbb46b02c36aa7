/** Paging through a stream by sequence. The URL's `from` reads forward, and `before` backward; neither is the newest page. */

import type { ComponentChildren } from "preact";

import { hasMore, type Message, type MessagePage, scan } from "../../api/messages";
import { PAGE_ROWS, turnPage } from "../../components/Table";
import { count } from "../../lib/format";
import type { Int } from "../../lib/json";
import { type Query, useQuery } from "../../lib/query";
import { useRoute } from "../../lib/router";
import { readSequence } from "../../lib/units";

export interface Slice {
  /** In the order that they were read. */
  messages: Message[];
  first: Int;
  last: Int;
  /** The `before` of the older page, and the `from` of the newer one. */
  older?: bigint;
  newer?: bigint;
  /** Where a scan stopped that ran out of time before it had a full page. */
  stoppedAt?: Int;
}

export function useSlice(
  stream: string,
  subject: string | undefined,
  everyMs: number | "once",
): Query<Slice> {
  const { from, before } = useRoute().params;
  const load = (signal: AbortSignal) =>
    from === undefined
      ? readBackward(stream, subject, before, signal)
      : readForward(stream, subject, from, signal);
  return useQuery([stream, subject, from, before], load, {
    everyMs,
    group: JSON.stringify([stream, subject]),
  });
}

async function readForward(
  stream: string,
  subject: string | undefined,
  from: string,
  signal: AbortSignal,
): Promise<Slice> {
  const page = await scan({ stream, subject, from, direction: "forward", limit: PAGE_ROWS }, signal);
  const start = from === "all" ? 0n : (readSequence(from) ?? BigInt(page.messages[0]?.seq ?? page.next));
  return {
    ...describe(page),
    older: start > page.first_seq ? start : undefined,
    newer: hasMore(page) ? BigInt(page.next) : undefined,
  };
}

async function readBackward(
  stream: string,
  subject: string | undefined,
  before: string | undefined,
  signal: AbortSignal,
): Promise<Slice> {
  const end = before === undefined ? undefined : readSequence(before);
  const page = await scan(
    { stream, subject, from: end && end - 1n, direction: "backward", limit: PAGE_ROWS },
    signal,
  );
  return {
    ...describe(page),
    older: hasMore(page) ? BigInt(page.next) + 1n : undefined,
    newer: end !== undefined && end <= page.last_seq ? end : undefined,
  };
}

function describe(page: MessagePage): Slice {
  const stoppedAt = page.messages.length < PAGE_ROWS && hasMore(page) ? page.next : undefined;
  return { messages: page.messages, first: page.first_seq, last: page.last_seq, stoppedAt };
}

export function SlicePager({
  slice: { first, last, older, newer, stoppedAt },
  children,
}: {
  slice: Slice;
  children?: ComponentChildren;
}) {
  if (last === 0 || first > last) return null;
  return (
    <nav class="pager" aria-label="Pages">
      <span>
        {stoppedAt === undefined
          ? `The stream has sequences ${count(first)} to ${count(last)}.`
          : `Searched as far as sequence ${count(stoppedAt)}.`}
      </span>
      {children}
      <button disabled={older === undefined} onClick={() => turnPage({ before: older, from: undefined })}>
        Older
      </button>
      <button disabled={newer === undefined} onClick={() => turnPage({ from: newer, before: undefined })}>
        Newer
      </button>
    </nav>
  );
}

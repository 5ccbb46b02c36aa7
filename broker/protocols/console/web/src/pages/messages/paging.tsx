/** Paging through a stream by sequence, or by cursor if it is partitioned. The URL's `from` reads forward, and `before` backward; neither is the newest page. */

import type { ComponentChildren } from "preact";

import {
  cursorTime,
  hasMore,
  type MergedPage,
  type Message,
  type MessagePage,
  scan,
  type Selection,
} from "../../api/messages";
import { Notice } from "../../components/States";
import { PAGE_ROWS, turnPage } from "../../components/Table";
import { count, plural } from "../../lib/format";
import type { Int } from "../../lib/json";
import { type Query, useQuery } from "../../lib/query";
import { useRoute } from "../../lib/router";
import { readSequence } from "../../lib/units";

export interface Slice {
  /** In the order that they were read. */
  messages: Message[];
  /** What the pager says about the range. Without it there is nothing to page through. */
  summary?: string;
  /** The partitions that could not be read. */
  unavailable?: number[];
  /** The `before` of the older page, and the `from` of the newer one. */
  older?: bigint | string;
  newer?: bigint | string;
}

export function useSlice(selection: Selection, everyMs: number | "once"): Query<Slice> {
  const { from, before } = useRoute().params;
  const load = (signal: AbortSignal) =>
    from === undefined ? readBackward(selection, before, signal) : readForward(selection, from, signal);
  const group = JSON.stringify(selection);
  return useQuery([group, from, before], load, { everyMs, group });
}

async function readForward(selection: Selection, from: string, signal: AbortSignal): Promise<Slice> {
  const page = await scan({ ...selection, from, direction: "forward", limit: PAGE_ROWS }, signal);
  if ("partitions" in page)
    return { ...describeMerged(page), older: page.start ?? undefined, newer: page.next ?? undefined };
  const start = from === "all" ? 0n : (readSequence(from) ?? BigInt(page.messages[0]?.seq ?? page.next));
  return {
    ...describe(page, selection),
    older: start > page.first_seq ? start : undefined,
    newer: hasMore(page) ? BigInt(page.next) : undefined,
  };
}

async function readBackward(
  selection: Selection,
  before: string | undefined,
  signal: AbortSignal,
): Promise<Slice> {
  const end = before === undefined ? undefined : readSequence(before);
  const page = await scan(
    {
      ...selection,
      from: cursorTime(before) === undefined ? end && end - 1n : before,
      direction: "backward",
      limit: PAGE_ROWS,
    },
    signal,
  );
  if ("partitions" in page)
    return { ...describeMerged(page), older: page.next ?? undefined, newer: page.start ?? undefined };
  return {
    ...describe(page, selection),
    older: hasMore(page) ? BigInt(page.next) + 1n : undefined,
    newer: end !== undefined && end <= page.last_seq ? end : undefined,
  };
}

/** A page ends before an open transaction, so the stream may have more than its range. */
function describe(page: MessagePage, { keys }: Selection): Slice {
  const { messages, first_seq: first, last_seq: last } = page;
  if (last === 0 || first > last) return { messages };
  const unit = keys ? "offset" : "sequence";
  const position = (seq: Int) => count(keys ? BigInt(seq) - 1n : seq);
  const hasStopped = messages.length < PAGE_ROWS && hasMore(page);
  return {
    messages,
    summary: hasStopped
      ? `Searched as far as ${unit} ${position(page.next)}.`
      : `Readable ${unit}s: ${position(first)} to ${position(last)}.`,
  };
}

function describeMerged({ messages, partitions, unavailable }: MergedPage): Slice {
  return {
    messages,
    unavailable,
    summary: `${plural(partitions, "partition")}, in the order of time.`,
  };
}

/** Names the partitions that could not be read, if there are any. */
export function LeftOut({ partitions = [] }: { partitions?: number[] }) {
  if (partitions.length === 0) return null;
  return (
    <Notice tone="warn">{`These partitions could not be read, and are left out: ${partitions.join(", ")}.`}</Notice>
  );
}

export function SlicePager({
  slice: { summary, older, newer },
  children,
}: {
  slice: Slice;
  children?: ComponentChildren;
}) {
  if (summary === undefined) return null;
  return (
    <nav class="pager" aria-label="Pages">
      <span>{summary}</span>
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

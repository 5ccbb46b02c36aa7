/** A search by header, payload or field. The server scans for a second at a time, so the search ends when the page stops asking. */

import { useEffect, useRef, useState } from "preact/hooks";

import { get, LIST_LIMIT_MAX } from "../../api/client";
import { hasStatus } from "../../api/http";
import {
  type AnyPage,
  hasMore,
  type MergedPage,
  type Message,
  type MessagePage,
  type Selection,
} from "../../api/messages";
import { Empty, Notice } from "../../components/States";
import { PAGE_ROWS, Pager, turnPage, useOffset } from "../../components/Table";
import { toFilters } from "../../lib/condition";
import { count } from "../../lib/format";
import { toJson } from "../../lib/json";
import { asError, pause } from "../../lib/query";
import type { Params } from "../../lib/router";
import { ExportButton } from "./ExportButton";
import { MessageTable } from "./MessageList";
import { LeftOut } from "./paging";

/** A search stops at this many, which bounds the page's memory. */
const MATCHES_MAX = 1_000;
/** A search pauses after this time, so that a forgotten tab does not read all of a large stream. */
const RUN_MS_MAX = 30_000;
const BUSY_RETRY_MS = 500;
const EXAMPLE = "total > 99.5 AND customer.name LIKE 'M%'";

export interface SearchRequest extends Selection {
  payload?: string;
  /** A condition on the fields of the payload. */
  where?: string;
  header?: string;
  value?: string;
  /** Without it, the search goes from the newest message to the oldest. */
  from?: string;
  /** The position at which a search to the oldest message continues. */
  until?: string;
}

interface Progress {
  matches: Message[];
  /** The sequence or cursor that is searched next. */
  next?: bigint | string;
  /** The sequences at the start of the search. Later messages are left out, or it might never end. */
  range?: { first: bigint; last: bigint };
  /** The number of sequences that a partitioned stream had to search. */
  total?: number;
  /** The partitions that could not be read. */
  unavailable: number[];
  /** The part of the sequences that lies behind the search. */
  share: number;
  isComplete: boolean;
}

/** Give it a new key for another request. */
export function SearchResults({ request }: { request: SearchRequest }) {
  const [progress, setProgress] = useState<Progress>({
    matches: [],
    unavailable: [],
    share: 0,
    isComplete: false,
  });
  const [isRunning, setRunning] = useState(true);
  const [isCanceled, setCanceled] = useState(false);
  const [error, setError] = useState<Error>();
  const latest = useRef({ request, progress });
  latest.current = { request, progress };

  useEffect(() => {
    if (!isRunning) return undefined;
    const controller = new AbortController();
    setError(undefined);
    void search(latest.current.request, latest.current.progress, setProgress, controller.signal)
      .catch((thrown: unknown) => controller.signal.aborted || setError(asError(thrown)))
      .then(() => controller.signal.aborted || setRunning(false));
    return () => controller.abort();
  }, [isRunning]);

  const offset = useOffset();
  const { matches, next, isComplete } = progress;
  const isFull = !isComplete && matches.length >= MATCHES_MAX;
  const share = isComplete ? 1 : progress.share;
  const stop = isCanceled ? "Canceled" : `Paused after ${RUN_MS_MAX / 1000} s`;
  const state = isRunning ? "Searching" : isFull ? "Stopped at the limit" : error ? "Failed" : stop;
  const toggle = () => {
    setCanceled(isRunning);
    setRunning(!isRunning);
  };
  const found = `${count(matches.length)} ${matches.length === 1 ? "match" : "matches"}`;
  const rest: Params = { [request.from === undefined ? "until" : "from"]: next, offset: undefined };
  return (
    <>
      <header>
        <progress aria-label="Searched" value={share} />
        <span role="status" aria-label="Search">
          {isComplete
            ? `Finished: ${found}`
            : `${state}: ${found} in ${Math.floor(share * 100)}% of the messages`}
        </span>
        <div class="actions">
          {isFull ? (
            <button onClick={() => turnPage(rest)}>Search the rest</button>
          ) : (
            !isComplete && <button onClick={toggle}>{isRunning ? "Cancel" : "Continue"}</button>
          )}
          <ExportButton messages={matches} stream={request.stream} />
        </div>
      </header>
      {error && <Notice tone="bad">{error.message}</Notice>}
      <LeftOut partitions={progress.unavailable} />
      {matches.length > 0 ? (
        <MessageTable messages={matches.slice(offset, offset + PAGE_ROWS)} />
      ) : (
        <Empty title={isComplete ? "No message matches" : "No matches so far"}>
          {request.where !== undefined && (
            <>
              A condition compares the fields of JSON payloads, as in <code>{EXAMPLE}</code>. It also takes
              OR, NOT, IN (…) and EXISTS, or a trigger’s filters as JSON.
            </>
          )}
        </Empty>
      )}
      {matches.length > 0 && <Pager total={matches.length} />}
    </>
  );
}

async function search(
  { from, until, where, ...criteria }: SearchRequest,
  progress: Progress,
  report: (progress: Progress) => void,
  signal: AbortSignal,
): Promise<void> {
  const isForward = from !== undefined;
  const filters = where && toJson(toFilters(where));
  const deadline = performance.now() + RUN_MS_MAX;
  while (!progress.isComplete && progress.matches.length < MATCHES_MAX && performance.now() < deadline) {
    const params = {
      ...criteria,
      filters,
      from: progress.next ?? from ?? until,
      direction: isForward ? "forward" : "backward",
      limit: Math.min(LIST_LIMIT_MAX, MATCHES_MAX - progress.matches.length),
    };
    const page = await get<AnyPage>("messages", params, signal).catch((error: unknown) => {
      // Other searches have the account's or the server's share for the moment.
      if (hasStatus(error, 429)) return undefined;
      throw error;
    });
    if (!page) {
      await pause(BUSY_RETRY_MS, signal);
      continue;
    }
    const matches = [...progress.matches, ...page.messages];
    progress = {
      ...("partitions" in page ? advanceMerged(progress, page) : advance(progress, page, isForward)),
      matches,
    };
    report(progress);
  }
}

function advance(progress: Progress, page: MessagePage, isForward: boolean): Progress {
  const range = progress.range ?? { first: BigInt(page.first_seq), last: BigInt(page.last_seq) };
  const next = BigInt(page.next);
  const share =
    Number(isForward ? next - range.first : range.last - next) / Number(range.last - range.first + 1n);
  return { ...progress, next, range, share, isComplete: !hasMore(page) || next > range.last };
}

function advanceMerged(progress: Progress, { next, remaining, unavailable }: MergedPage): Progress {
  const total = progress.total ?? Number(remaining);
  return {
    ...progress,
    next: next ?? undefined,
    total,
    share: Math.max(0, 1 - Number(remaining) / Math.max(total, 1)),
    unavailable: [...new Set([...progress.unavailable, ...unavailable])],
    isComplete: next === null,
  };
}

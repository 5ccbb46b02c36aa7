/** Loading data for a view, and keeping it current. */

import { useEffect, useRef, useState } from "preact/hooks";

import { Store } from "./store";

export interface Query<T> {
  /** The last result for the current key. It stays while a refresh fails. */
  data?: T;
  error?: Error;
  /** The data is that of the previous page. */
  isStale?: boolean;
}

interface QueryOptions {
  everyMs?: number | "once";
  /** Keys of one group are pages of one list. The old page stays until the new one arrives, and so does the focus. */
  group?: string;
}

const POLL_MS = 2_000;
const RETRY_MS_MIN = 500;
const RETRY_MS_MAX = 8_000;
const refreshes = new Store(0);

/** Reloads everything on the page, after an action or a reconnection. */
export function refresh(): void {
  refreshes.set(refreshes.value + 1);
}

export function asError(thrown: unknown): Error {
  return thrown instanceof Error ? thrown : new Error(String(thrown));
}

/** Waits, and rejects if the signal is aborted by then. */
export async function pause(delayMs: number, signal: AbortSignal): Promise<void> {
  await new Promise((resolve) => setTimeout(resolve, delayMs));
  signal.throwIfAborted();
}

/**
 * Loads when the key changes, and again `everyMs` after each response, so a slow server never has two requests from one
 * query. `load` gets the previous result for the same key. A hidden tab does not poll.
 */
export function useQuery<T>(
  key: unknown[],
  load: (signal: AbortSignal, previous?: T) => Promise<T>,
  { everyMs = POLL_MS, group }: QueryOptions = {},
): Query<T> {
  const id = JSON.stringify(key.map(String));
  const [state, setState] = useState<Query<T> & { id?: string; group?: string }>({});
  const latest = useRef(load);
  latest.current = load;

  useEffect(() => {
    let controller = new AbortController();
    let timer: number | undefined;
    let data: T | undefined;
    let retryMs = RETRY_MS_MIN;
    const stop = () => {
      controller.abort();
      clearTimeout(timer);
    };
    const later = (delayMs: number) => {
      timer = setTimeout(() => (document.hidden ? later(500) : void run()), delayMs);
    };
    const run = async () => {
      stop();
      const { signal } = (controller = new AbortController());
      try {
        const loaded = await latest.current(signal, data);
        if (signal.aborted) return;
        data = loaded;
        retryMs = RETRY_MS_MIN;
        setState({ id, group, data });
        if (everyMs !== "once") later(everyMs);
      } catch (thrown) {
        if (signal.aborted) return;
        setState({ id, group, data, error: asError(thrown) });
        later(retryMs);
        retryMs = Math.min(2 * retryMs, RETRY_MS_MAX);
      }
    };
    void run();
    const unsubscribe = refreshes.subscribe(() => {
      retryMs = RETRY_MS_MIN;
      void run();
    });
    return () => {
      unsubscribe();
      stop();
    };
  }, [id, group, everyMs]);

  if (state.id === id) return state;
  return group !== undefined && state.group === group ? { data: state.data, isStale: true } : {};
}

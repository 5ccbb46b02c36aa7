/** Typed requests. The types state what the server documents; they are not checked at run time. */

import type { Params } from "../lib/router";
import { decode, hasStatus } from "./http";
import { sendInSession } from "./session";

export interface List<Item> {
  total: number;
  items: Item[];
  /** The server left out the items beyond its limit. */
  partial?: boolean;
  /** Streams and partitions that are down or out of reach, whose items may be missing. */
  unavailable?: string[];
}

/** The most that one request for a list returns. */
export const LIST_LIMIT_MAX = 200;

export async function get<T>(route: string, params: Params, signal?: AbortSignal): Promise<T> {
  return decode(await sendInSession("GET", route, { params, signal })) as T;
}

export async function post<T>(route: string, body: unknown, signal?: AbortSignal): Promise<T> {
  return decode(await sendInSession("POST", route, { body, signal })) as T;
}

/** Sends a request to `$JS.API.<endpoint>` as the user. */
export function jetstream<T>(endpoint: string, body?: unknown, signal?: AbortSignal): Promise<T> {
  return post<T>("jetstream", { endpoint, body }, signal);
}

/** Creates a stream. `what` names it in the error if it exists. */
export async function createStream(config: { name: string }, what: string): Promise<void> {
  const name = checkName("stream", config.name);
  await requireAbsent(`STREAM.INFO.${name}`, what);
  await jetstream(`STREAM.CREATE.${name}`, config);
}

export async function createConsumer(stream_name: string, name: string, config: object): Promise<void> {
  const path = `${stream_name}.${checkName("consumer", name)}`;
  await requireAbsent(`CONSUMER.INFO.${path}`, `The consumer ${name}`);
  // The action keeps the request from updating a consumer that has been created meanwhile.
  await jetstream(`CONSUMER.CREATE.${path}`, { stream_name, action: "create", config });
}

/** JetStream reports success for a creation if the same configuration exists. A user may be allowed to create only. */
async function requireAbsent(infoEndpoint: string, what: string): Promise<void> {
  try {
    await jetstream(infoEndpoint);
  } catch (error) {
    if (hasStatus(error, 404) || hasStatus(error, 403)) return;
    throw error;
  }
  throw new Error(`${what} already exists.`);
}

/** Finds one item of a list. A search also matches longer names, which can fill several pages. */
export async function find<Item>(
  route: string,
  params: Params,
  isWanted: (item: Item) => boolean,
  signal?: AbortSignal,
): Promise<Item | "unknown" | null> {
  for (let offset = 0; ; offset += LIST_LIMIT_MAX) {
    const {
      total,
      items,
      unavailable = [],
    } = await get<List<Item>>(route, { ...params, offset, limit: LIST_LIMIT_MAX }, signal);
    const found = items.find(isWanted);
    if (found) return found;
    if (offset + LIST_LIMIT_MAX < total) continue;
    return unavailable.length > 0 ? "unknown" : null;
  }
}

/** Checks a name that becomes a token of an API subject, where a dot or wildcard would address something else. */
export function checkName(kind: string, name: string): string {
  if (!/^[^\s.*>/\\]+$/.test(name))
    throw new Error(`A ${kind} name must not be empty, or contain spaces, dots, *, >, / or \\.`);
  return name;
}

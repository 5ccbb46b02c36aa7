/** The buses and triggers of the event gateway. */

import type { Int } from "../lib/json";
import { get } from "./client";
import { decode, hasStatus } from "./http";
import { sendInSession } from "./session";

/** Leaves some of the browser's six connections to the other requests. */
const CONCURRENCY = 4;

export interface Bus {
  name: string;
  stream: string;
  subject: string;
  schema_mode?: string;
  triggers: Trigger[];
}

export interface TriggerSpec {
  sink: string;
  filters?: unknown[];
  /** Knative's older form, which applies if there are no `filters`. */
  filter?: { attributes?: Record<string, string> };
  from?: string | Int;
  delivery?: { retry?: Int; deadLetterSink?: string; onOutage?: string };
  [other: string]: unknown;
}

interface TriggerName {
  bus: string;
  name: string;
}

export interface Trigger extends TriggerName {
  spec: TriggerSpec;
  status?: {
    state: string;
    author?: string;
    warning?: string;
    /** Set until a delivery succeeds again. */
    failing?: string;
    lag?: Int;
    in_flight: Int;
    last_error?: { time: string; seq?: Int; error: string };
  };
}

export async function listBuses(signal: AbortSignal): Promise<Bus[]> {
  const specs = await get<Record<string, Partial<Bus>>>("gateway/v1/buses", {}, signal);
  return mapConcurrently(Object.entries(specs), async ([name, spec]) => {
    const triggers = await get<Record<string, TriggerSpec>>(
      `gateway/v1/buses/${name}/triggers`,
      {},
      signal,
    ).catch(unlessHidden({}));
    return {
      ...spec,
      name,
      stream: spec.stream ?? `BUS_${name}`,
      subject: spec.subject ?? `bus.${name}.{type}`,
      triggers: Object.entries<TriggerSpec>(triggers).map(([trigger, spec]) => ({
        spec,
        bus: name,
        name: trigger,
      })),
    };
  });
}

/** A list has no status, so each trigger takes a request. */
export function withStatus(triggers: Trigger[], signal: AbortSignal): Promise<Trigger[]> {
  return mapConcurrently(triggers, async (trigger) => {
    const { status } = await get<Pick<Trigger, "status">>(routeOf(trigger), {}, signal).catch(
      unlessHidden(trigger),
    );
    return { ...trigger, status };
  });
}

export async function readTrigger(trigger: TriggerName): Promise<{ spec: TriggerSpec; etag: string }> {
  let etag = "";
  const onHeaders = (headers: Headers) => (etag = headers.get("ETag") ?? "");
  const spec = decode(await sendInSession("GET", routeOf(trigger), { onHeaders })) as TriggerSpec;
  return { spec, etag };
}

/** Replaces the revision with this ETag. Without one it creates the trigger, and replaces none. */
export async function putTrigger(trigger: TriggerName, spec: TriggerSpec, etag?: string): Promise<void> {
  const isNew = etag === undefined;
  // A proxy that compresses marks ETags as weak.
  const headers: Record<string, string> = isNew
    ? { "If-None-Match": "*" }
    : { "If-Match": etag.replace(/^W\//, "") };
  try {
    await sendInSession("PUT", routeOf(trigger), { body: spec, headers });
  } catch (error) {
    if (!hasStatus(error, 412)) throw error;
    throw new Error(
      isNew ? "The bus already has a trigger of this name." : "It was changed meanwhile. Save again.",
    );
  }
}

export async function deleteTrigger(trigger: TriggerName): Promise<void> {
  await sendInSession("DELETE", routeOf(trigger));
}

export function routeOf({ bus, name }: TriggerName): string {
  return `gateway/v1/buses/${encodeURIComponent(bus)}/triggers/${encodeURIComponent(name)}`;
}

export function filtersOf({ filters, filter }: TriggerSpec): unknown[] {
  // In the older form an empty value matches anything.
  const exact = Object.entries(filter?.attributes ?? {}).filter(([, value]) => value !== "");
  return filters?.length ? filters : exact.length ? [{ exact: Object.fromEntries(exact) }] : [];
}

/** A resource that was just deleted, or that the user may not read, must not fail the whole list. */
function unlessHidden<T>(fallback: T): (error: unknown) => T {
  return (error) => {
    if (hasStatus(error, 403) || hasStatus(error, 404)) return fallback;
    throw error;
  };
}

async function mapConcurrently<In, Out>(items: In[], map: (item: In) => Promise<Out>): Promise<Out[]> {
  const results: Out[] = [];
  const queue = items.entries();
  const work = async () => {
    for (const [at, item] of queue) results[at] = await map(item);
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, work));
  return results;
}

/** The buses and triggers of the event gateway. */

import type { Int } from "../lib/json";
import { get } from "./client";
import { hasStatus } from "./http";

/** Leaves some of the browser's six connections to the other requests. */
const CONCURRENCY = 4;

export interface Bus {
  name: string;
  stream: string;
  subject: string;
  schema_mode?: string;
  triggers: Trigger[];
}

export interface Trigger {
  bus: string;
  name: string;
  sink: string;
  filters?: unknown[];
  /** Knative's older form, which applies if there are no `filters`. */
  filter?: { attributes?: Record<string, string> };
  status?: {
    state: string;
    author?: string;
    warning?: string;
    lag?: Int;
    in_flight: Int;
    last_error?: { time: string; seq?: Int; error: string };
  };
}

export async function listBuses(signal: AbortSignal): Promise<Bus[]> {
  const specs = await get<Record<string, Partial<Bus>>>("gateway/v1/buses", {}, signal);
  return mapConcurrently(Object.entries(specs), async ([name, spec]) => {
    const triggers = await get<Record<string, Trigger>>(
      `gateway/v1/buses/${name}/triggers`,
      {},
      signal,
    ).catch(unlessHidden({}));
    return {
      ...spec,
      name,
      stream: spec.stream ?? `BUS_${name}`,
      subject: spec.subject ?? `bus.${name}.{type}`,
      triggers: Object.entries<Trigger>(triggers).map(([trigger, spec]) => ({
        ...spec,
        bus: name,
        name: trigger,
      })),
    };
  });
}

/** A list has no status, so each trigger takes a request. */
export function withStatus(triggers: Trigger[], signal: AbortSignal): Promise<Trigger[]> {
  return mapConcurrently(triggers, async (trigger) => {
    const route = `gateway/v1/buses/${trigger.bus}/triggers/${trigger.name}`;
    const { status } = await get<Trigger>(route, {}, signal).catch(unlessHidden(trigger));
    return { ...trigger, status };
  });
}

export function filtersOf({ filters, filter }: Trigger): unknown[] {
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

/** What the triggers of a bus did with an event. */

import type { Int } from "../lib/json";
import type { Params } from "../lib/router";
import { get, post } from "./client";
import { routeOf } from "./gateway";

export interface Attempt {
  time: string;
  duration_ms: Int;
  result: "delivered" | "dropped" | "failed" | "dead";
  status?: number;
  response?: string;
  error?: string;
}

export interface TracedTrigger {
  outcome: "filtered" | "waiting" | "delivered" | "dead" | "unrecorded";
  sink: string;
  attempts: Attempt[];
}

export interface TracedEvent {
  source: string;
  /** Absent if the event is no longer stored. */
  type?: string;
  stream: string;
  position: { time: string; partition?: number; seq: Int };
  triggers: Record<string, TracedTrigger>;
}

export interface Trace {
  events: TracedEvent[];
  recording: boolean;
  truncated: boolean;
}

export function readTrace(bus: string, wanted: Params, signal: AbortSignal): Promise<Trace> {
  return get<Trace>(`gateway/v1/buses/${encodeURIComponent(bus)}/trace`, wanted, signal);
}

export function resend(bus: string, name: string, event: TracedEvent): Promise<{ duplicate: boolean }> {
  return post(`${routeOf({ bus, name })}/resend`, event.position);
}

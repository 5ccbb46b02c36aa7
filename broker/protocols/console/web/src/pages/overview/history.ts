/** Rates and latencies, computed from the servers' counters: first from their last hour, and then from each report. */

import { get } from "../../api/client";
import { type Counters, type OverviewReport, SAMPLE_SECONDS, type ServerHistory } from "../../api/overview";

const SPAN_SECONDS = 3600;
/** Reports further apart than this have a gap between them, which the servers' samples fill. */
const GAP_SECONDS = 2 * SAMPLE_SECONDS;

type Counter = "in_msgs" | "out_msgs" | "in_bytes" | "out_bytes";
export type Metric = Counter | "p50" | "p99";
type Pair = { before: Counters; after: Counters };
type Point = { time: number } & Record<Metric, number | null>;

export interface History {
  /** The latest counters of each run of a server, because a restart resets them. */
  latest: Map<string, Counters>;
  points: Point[];
  /** The cores that each server has kept busy since its report before. */
  cpu: Map<string, number>;
}

/** Adds a report to the history of all servers, or of the `only` one. */
export async function record(
  known: History | undefined,
  report: OverviewReport,
  signal: AbortSignal,
  only?: string,
): Promise<History> {
  const time = secondsOf(report);
  const isCurrent = known && time - (known.points.at(-1)?.time ?? 0) < GAP_SECONDS;
  const { latest: earlier, points } = isCurrent ? known : await load(signal, only);
  const history: History = { latest: new Map(), points: [], cpu: new Map() };
  const pairs = [];
  for (const { name, report: after } of report.servers) {
    if (!after || name !== (only ?? name)) continue;
    history.latest.set(runOf(name, after.start), after);
    const before = earlier.get(runOf(name, after.start));
    if (!before || elapsed({ before, after }) <= 0) continue;
    pairs.push({ before, after });
    if (typeof before.cpu_seconds === "number" && typeof after.cpu_seconds === "number")
      history.cpu.set(name, (after.cpu_seconds - before.cpu_seconds) / elapsed({ before, after }));
  }
  history.points = [
    ...points.filter((old) => old.time < time && old.time > time - SPAN_SECONDS),
    pointOf(time, pairs),
  ];
  return history;
}

async function load(signal: AbortSignal, only?: string): Promise<Omit<History, "cpu">> {
  const { servers } = await get<{ servers: ServerHistory[] }>("history/servers", {}, signal).catch(
    // The overview matters more than its charts, which then start now.
    () => ({ servers: [] }),
  );
  const latest = new Map<string, Counters>();
  // All servers sample at the start of the same intervals.
  const byInterval = new Map<number, Pair[]>();
  for (const { name, start, points } of servers.filter(({ name }) => name === (only ?? name))) {
    points.forEach((after, at) => {
      latest.set(runOf(name, start), after);
      const before = points[at - 1];
      const time = Math.floor(secondsOf(after) / SAMPLE_SECONDS) * SAMPLE_SECONDS;
      if (before) byInterval.set(time, [...(byInterval.get(time) ?? []), { before, after }]);
    });
  }
  const points = Array.from(byInterval, ([time, pairs]) => pointOf(time, pairs));
  return { latest, points: points.sort((a, b) => a.time - b.time) };
}

function runOf(server: string, start: string): string {
  return `${start} ${server}`;
}

function secondsOf({ now }: { now: string }): number {
  return Date.parse(now) / 1000;
}

function pointOf(time: number, all: Pair[]): Point {
  const pairs = all.filter((pair) => elapsed(pair) > 0);
  return {
    time,
    in_msgs: rate(pairs, "in_msgs"),
    out_msgs: rate(pairs, "out_msgs"),
    in_bytes: rate(pairs, "in_bytes"),
    out_bytes: rate(pairs, "out_bytes"),
    p50: quantile(pairs, 0.5),
    p99: quantile(pairs, 0.99),
  };
}

function elapsed({ before, after }: Pair): number {
  return secondsOf(after) - secondsOf(before);
}

function rate(pairs: Pair[], counter: Counter): number | null {
  if (pairs.length === 0) return null;
  return pairs.reduce(
    (sum, pair) => sum + Math.max(0, pair.after[counter] - pair.before[counter]) / elapsed(pair),
    0,
  );
}

/** Interpolates within a bucket, like Prometheus's `histogram_quantile`. */
function quantile(pairs: Pair[], fraction: number): number | null {
  let total = 0;
  const buckets = new Map<number, number>();
  for (const { before, after } of pairs) {
    total += after.commits.count - before.commits.count;
    const old = new Map(before.commits.buckets);
    for (const [upper, count] of after.commits.buckets)
      buckets.set(upper, (buckets.get(upper) ?? 0) + count - (old.get(upper) ?? 0));
  }
  if (total <= 0) return null;
  const rank = total * fraction;
  let [lower, below] = [0, 0];
  for (const [upper, count] of [...buckets].sort(([a], [b]) => a - b)) {
    if (count >= rank) return lower + ((upper - lower) * (rank - below)) / (count - below);
    [lower, below] = [upper, count];
  }
  return lower;
}

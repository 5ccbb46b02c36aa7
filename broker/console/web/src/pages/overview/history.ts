/** Rates and latencies, computed from the counters of successive reports. */

import type { Server, ServerReport } from "../../api/overview";

const SPAN_SECONDS = 300;
/** Reports further apart than this leave a gap in the charts, and no average over it. */
const GAP_SECONDS = 20;

type Counter = "in_msgs" | "out_msgs" | "in_bytes" | "out_bytes";
export type Metric = Counter | "p50" | "p99";
type Pair = { before: ServerReport; after: ServerReport };

export interface History {
  reports: ServerReport[];
  points: ({ time: number } & Record<Metric, number | null>)[];
}

export function record({ reports: earlier, points }: History, servers: Server[], time: number): History {
  const reports = servers.flatMap(({ report }) => report ?? []);
  // A restart resets a server's counters and changes its id, so it has no pair then.
  const pairs = reports
    .flatMap((after) => {
      const before = earlier.find(({ id }) => id === after.id);
      return before ? [{ before, after }] : [];
    })
    .filter((pair) => elapsed(pair) > 0 && elapsed(pair) < GAP_SECONDS);
  const point = {
    time,
    in_msgs: rate(pairs, "in_msgs"),
    out_msgs: rate(pairs, "out_msgs"),
    in_bytes: rate(pairs, "in_bytes"),
    out_bytes: rate(pairs, "out_bytes"),
    p50: quantile(pairs, 0.5),
    p99: quantile(pairs, 0.99),
  };
  return {
    reports,
    points: [...points.filter((old) => old.time < time && old.time > time - SPAN_SECONDS), point],
  };
}

function elapsed({ before, after }: Pair): number {
  return (Date.parse(after.now) - Date.parse(before.now)) / 1000;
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

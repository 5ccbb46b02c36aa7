/** The charts of a stream's or a consumer's last hour, from the samples that the servers keep. */

import { get } from "../../api/client";
import { SAMPLE_SECONDS } from "../../api/overview";
import type { Consumer, Stream } from "../../api/streams";
import { BYTE_STEPS, Chart, WHOLE_STEPS } from "../../components/Chart";
import { Notice } from "../../components/States";
import { bytes, compact, rate } from "../../lib/format";
import type { Int } from "../../lib/json";
import { useQuery } from "../../lib/query";

const POLL_MS = 5_000;

type Point<Name extends string> = { time: string } & Record<Name, Int>;

export function StreamCharts({ stream: { account, name } }: { stream: Stream }) {
  const { times, level, change, error } = useHistory<"last_seq" | "messages" | "bytes">({
    account,
    stream: name,
  });
  if (error) return error;
  return (
    <div class="columns">
      <Chart title="Message rate" times={times} format={rate} series={[change("stored", "last_seq")]} />
      <Chart
        title="Message count"
        times={times}
        format={compact}
        steps={WHOLE_STEPS}
        series={[level("kept", "messages")]}
      />
      <Chart
        title="Stored bytes"
        times={times}
        format={bytes}
        steps={BYTE_STEPS}
        series={[level("kept", "bytes")]}
      />
    </div>
  );
}

export function ConsumerCharts({ consumer: { account, stream_name, name } }: { consumer: Consumer }) {
  const { times, level, change, error } = useHistory<"deliveries" | "num_pending" | "num_ack_pending">({
    account,
    stream: stream_name,
    consumer: name,
  });
  if (error) return error;
  return (
    <div class="columns">
      <Chart
        title="Backlog"
        times={times}
        format={compact}
        steps={WHOLE_STEPS}
        series={[level("undelivered", "num_pending"), level("unacknowledged", "num_ack_pending")]}
      />
      <Chart title="Delivery rate" times={times} format={rate} series={[change("delivered", "deliveries")]} />
    </div>
  );
}

function useHistory<Name extends string>(target: { account: string; stream: string; consumer?: string }) {
  const { data, error } = useQuery(
    Object.values(target),
    (signal) => get<{ points: Point<Name>[] }>("history/stream", target, signal),
    { everyMs: POLL_MS },
  );
  const steps = stepsOf(data?.points ?? []);
  const line = (label: string, value: (step: Step<Name>) => number | null) => ({
    label,
    values: steps.map(value),
  });
  return {
    times: steps.map(({ time }) => time),
    level: (label: string, name: Name) =>
      line(label, ({ time, before, after }) => Number((time < secondsOf(after) ? before : after)[name])),
    /** A reset lowers a counter, which leaves a gap. */
    change: (label: string, name: Name) =>
      line(label, ({ before, after }) => {
        const increase = Number(BigInt(after[name]) - BigInt(before[name]));
        return before === after || increase < 0 ? null : increase / (secondsOf(after) - secondsOf(before));
      }),
    error: error && !data && <Notice tone="warn">{`The charts are not available. ${error.message}`}</Notice>,
  };
}

/** A time of a chart, and the points around it. */
interface Step<Name extends string> {
  time: number;
  before: Point<Name>;
  after: Point<Name>;
}

/** The servers leave out the samples of a steady stretch. This fills them in, so that lines do not slope across it. */
function stepsOf<Name extends string>(points: Point<Name>[]): Step<Name>[] {
  return points.flatMap((after, at) => {
    const before = points[at - 1] ?? after;
    const [start, end] = [secondsOf(before), secondsOf(after)];
    // Two points can be more than an hour apart only if the servers' clocks differ.
    const length = Math.min(Math.max(1, Math.round((end - start) / SAMPLE_SECONDS)), 3600 / SAMPLE_SECONDS);
    return Array.from({ length }, (_, step) => ({
      time: end - ((end - start) * (length - 1 - step)) / length,
      before,
      after,
    }));
  });
}

function secondsOf({ time }: { time: string }): number {
  return Date.parse(time) / 1000;
}

import { BYTE_STEPS, Chart } from "../../components/Chart";
import { bytes, rate, seconds } from "../../lib/format";
import type { History, Metric } from "./history";

const byteRate = (value: number) => `${bytes(value)}/s`;

export function Charts({ points }: { points: History["points"] }) {
  const times = points.map(({ time }) => time);
  const line = (label: string, metric: Metric) => ({ label, values: points.map((point) => point[metric]) });
  return (
    <div class="columns">
      <Chart
        title="Message rate"
        times={times}
        format={rate}
        series={[line("in", "in_msgs"), line("out", "out_msgs")]}
      />
      <Chart
        title="Throughput"
        times={times}
        format={byteRate}
        steps={BYTE_STEPS}
        series={[line("in", "in_bytes"), line("out", "out_bytes")]}
      />
      <Chart
        title="Commit latency"
        times={times}
        format={seconds}
        series={[line("p50", "p50"), line("p99", "p99")]}
      />
    </div>
  );
}

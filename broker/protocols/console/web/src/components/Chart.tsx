/** A live line chart. Its legend shows the latest values, or those under the pointer. */

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";

import { localTime, NONE } from "../lib/format";
import { useStore } from "../lib/store";
import { theme } from "../lib/theme";

const HEIGHT = 140;
const SPAN_SECONDS_MIN = 60;

export const BYTE_STEPS = [0, 1, 2, 3, 4].flatMap((power) =>
  [1, 2, 5, 10, 20, 50, 100, 256, 512].map((step) => step * 1024 ** power),
);
export const WHOLE_STEPS = Array.from({ length: 19 }, (_, power) =>
  [1, 2, 5].map((step) => step * 10 ** power),
).flat();

interface ChartProps {
  title: string;
  /** Seconds since 1970. */
  times: number[];
  /** The labels must not change while the chart is mounted. `null` is a gap. */
  series: { label: string; values: (number | null)[] }[];
  format: (value: number) => string;
  /** The distances that ticks may have, if not decimal ones. */
  steps?: number[];
}

export function Chart({ title, times, series, format, steps }: ChartProps) {
  const figure = useRef<HTMLElement>(null);
  const canvas = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot | undefined>(undefined);
  const [pointed, setPointed] = useState<number>();
  const currentTheme = useStore(theme);

  useLayoutEffect(() => {
    const [root, target] = [figure.current, canvas.current];
    if (!root || !target) return undefined;
    const chart = new uPlot(options(root, target.clientWidth, format, steps, setPointed), undefined, target);
    const observer = new ResizeObserver(() => chart.setSize({ width: target.clientWidth, height: HEIGHT }));
    observer.observe(target);
    plot.current = chart;
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, [format, steps, currentTheme]);

  useLayoutEffect(() => plot.current?.setData([times, ...series.map(({ values }) => values)]));

  return (
    <figure class="card chart" ref={figure} aria-label={title}>
      <figcaption>
        <h2>{title}</h2>
        {series.map(({ label, values }, at) => {
          const value = values.at(pointed ?? -1);
          return (
            <span key={label}>
              <i class={`swatch series-${at}`} /> {label}{" "}
              <b>{typeof value === "number" ? format(value) : NONE}</b>
            </span>
          );
        })}
      </figcaption>
      <div ref={canvas} aria-hidden="true" />
    </figure>
  );
}

/** The values between two gaps, which no line would show. */
function isolated({ data }: uPlot, series: number): number[] {
  const values = Array.from<number | null | undefined>(data[series] ?? []);
  const has = (at: number) => typeof values[at] === "number";
  return [...values.keys()].filter((at) => has(at) && !has(at - 1) && !has(at + 1));
}

/** A canvas cannot use CSS variables, so the colors are read from the figure and its legend. */
function options(
  figure: HTMLElement,
  width: number,
  format: (value: number) => string,
  steps: number[] | undefined,
  onPoint: (index: number | undefined) => void,
): uPlot.Options {
  const style = getComputedStyle(figure);
  const colors = Array.from(
    figure.querySelectorAll(".swatch"),
    (swatch) => getComputedStyle(swatch).backgroundColor,
  );
  const axis = { stroke: style.color, font: `11px ${style.fontFamily}`, ticks: { show: false } };
  return {
    width,
    height: HEIGHT,
    padding: [8, 30, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    hooks: { setCursor: [(chart) => onPoint(chart.cursor.idx ?? undefined)] },
    scales: {
      x: {
        // The range that uPlot proposes is days long if there is one point.
        range: ({ data: [times] }) => {
          const end = times[times.length - 1] ?? Date.now() / 1000;
          return [Math.min(times[0] ?? end, end - SPAN_SECONDS_MIN), end];
        },
      },
      y: { range: (_chart, _min, max: number | null) => [0, max ? max * 1.15 : 1] },
    },
    axes: [
      {
        ...axis,
        size: 28,
        gap: 9,
        space: 80,
        grid: { show: false },
        values: (_, ticks) => ticks.map((tick) => localTime(tick * 1000).slice(11, 19)),
      },
      {
        ...axis,
        ...(steps && { incrs: steps }),
        size: 66,
        space: 28,
        grid: { stroke: style.borderTopColor, width: 1 },
        values: (_, ticks) => ticks.map(format),
      },
    ],
    series: [
      {},
      ...colors.map((stroke, at) => ({
        stroke,
        width: 1.5,
        dash: at ? [5, 3] : undefined,
        fill: at ? undefined : stroke.replace(")", ", 0.08)"),
        points: { show: false, filter: isolated, size: 4, fill: stroke },
      })),
    ],
  };
}

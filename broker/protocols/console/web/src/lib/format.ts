/** Numbers, sizes and times for display. */

import type { Int } from "./json";

const exact = new Intl.NumberFormat("en-US");
const short = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const rounded = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 3 });

export const NONE = "–";

export function count(value: Int | undefined): string {
  return value === undefined ? NONE : exact.format(value);
}

export function plural(value: Int, noun: string): string {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

export function compact(value: number): string {
  return short.format(value > 0 && value < 1 ? Math.round(value * 100) / 100 : value);
}

export function rate(perSecond: number | undefined): string {
  return perSecond === undefined ? NONE : `${compact(perSecond)}/s`;
}

export const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

export function bytes(value: Int | undefined): string {
  if (value === undefined) return NONE;
  let size = Number(value);
  let unit = 0;
  for (; size >= 1000 && unit < BYTE_UNITS.length - 1; unit += 1) size /= 1024;
  return `${unit === 0 ? Math.round(size) : rounded.format(size)} ${BYTE_UNITS[unit] ?? ""}`;
}

export function seconds(value: number | undefined): string {
  if (value === undefined) return NONE;
  if (value <= 0) return "0 s";
  if (value < 0.001) return `${rounded.format(value * 1e6)} µs`;
  if (value < 1) return `${rounded.format(value * 1e3)} ms`;
  if (value < 60) return `${value < 10 ? Math.round(value * 10) / 10 : Math.floor(value)} s`;
  const pair = (size: number, unit: string, smallSize: number, smallUnit: string) => {
    const rest = Math.floor((value % size) / smallSize);
    return `${Math.floor(value / size)} ${unit}${rest ? ` ${rest} ${smallUnit}` : ""}`;
  };
  if (value < 3600) return pair(60, "min", 1, "s");
  return value < 86400 ? pair(3600, "h", 60, "min") : pair(86400, "d", 3600, "h");
}

export function nanos(value: Int | undefined): string {
  return seconds(value === undefined ? undefined : Number(value) / 1e9);
}

/** Shortens a duration as Go writes it, such as `1.234567ms`. */
export function roundTrip(text: string | undefined): string {
  return text?.replace(/(\.\d)\d*/, "$1").replace(/[^\d.]+$/, " $&") ?? NONE;
}

export function address(ip: string | undefined, port = 0): string {
  return ip ? `${ip.includes(":") ? `[${ip}]` : ip}:${port}` : NONE;
}

/** The API writes a missing time as the year 1. */
export function isTime(time: string | undefined): time is string {
  return time !== undefined && Date.parse(time) > 0;
}

/** The local time, as `2026-01-31 14:05:09.123`. */
export function localTime(time: string | number): string {
  const date = new Date(time);
  if (Number.isNaN(date.getTime())) return NONE;
  const shifted = new Date(date.getTime() - date.getTimezoneOffset() * 60_000);
  return shifted.toISOString().replace("T", " ").slice(0, -1);
}

export function ago(elapsedSeconds: number): string {
  return elapsedSeconds < 1 ? "just now" : `${seconds(Math.floor(elapsedSeconds))} ago`;
}

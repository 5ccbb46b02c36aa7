/** Limits, positions and subjects as forms show and read them. Limits are exact, and an empty field means none. */

import { BYTE_UNITS } from "./format";
import type { Int } from "./json";

/** Names and sizes of units, the largest first. */
type Units = [name: string, size: bigint][];

export interface Quantity {
  units: Units;
  example: string;
}

const SECOND = 1_000_000_000n;
const INT64_MAX = 2n ** 63n - 1n;
const UINT64_MAX = 2n ** 64n - 1n;

export const COUNT: Quantity = { units: [["", 1n]], example: "a whole number" };

export const SIZE: Quantity = {
  units: [...BYTE_UNITS.map((name, at): Units[0] => [name, 1024n ** BigInt(at)]).reverse(), ["", 1n]],
  example: "a size such as 512 MiB or 10 GiB",
};

export const DURATION: Quantity = {
  units: [
    ["d", 86_400n * SECOND],
    ["h", 3_600n * SECOND],
    ["m", 60n * SECOND],
    ["s", SECOND],
    ["ms", 1_000_000n],
    ["ns", 1n],
  ],
  example: "a duration such as 90s, 30m, 12h or 7d",
};

export function showLimit(value: Int | undefined, { units }: Quantity): string {
  if (value === undefined || value <= 0) return "";
  const [name, size] = units.find(([, size]) => BigInt(value) % size === 0n) ?? ["", 1n];
  return `${BigInt(value) / size}${name.endsWith("B") ? " " : ""}${name}`;
}

/** Throws an error that names the field if the text is not such a quantity. */
export function readLimit(label: string, text: string, { units, example }: Quantity): bigint | undefined {
  if (text.trim() === "") return undefined;
  const [, whole, fraction = "", name = ""] = /^(\d+)(?:\.(\d+))?\s*([a-z]*)$/i.exec(text.trim()) ?? [];
  // As in the configuration file, 1GB is 1 GiB.
  const wanted = name.toLowerCase().replace(/^([kmgtpe])b$/, "$1ib");
  const size = units.find(([unit]) => unit.toLowerCase() === wanted)?.[1];
  if (whole === undefined || size === undefined || (size === 1n && fraction))
    throw new Error(`${label} must be ${example}.`);
  const value = (BigInt(whole + fraction) * size) / 10n ** BigInt(fraction.length);
  if (value > INT64_MAX) throw new Error(`${label} is too large.`);
  return value;
}

export function readSequence(text: string): bigint | undefined {
  return /^\d{1,20}$/.test(text) && BigInt(text) <= UINT64_MAX ? BigInt(text) : undefined;
}

export const TIME_EXAMPLE = "local time such as 2026-01-31 14:00, or a span before now such as 2h";

/** Returns RFC 3339. A time without a zone is local, as the pages show it. */
export function readTime(text: string): string | undefined {
  const [, day, clock = "00:00"] = /^(\d{4}-\d\d-\d\d)(?:[T ](\d.*))?$/.exec(text) ?? [];
  if (day === undefined) return readTimeAgo(text);
  const time = new Date(`${day}T${clock}`);
  // A Date takes February 30 for a day of March.
  if (Number.isNaN(time.getTime()) || !new Date(day).toISOString().startsWith(day)) return undefined;
  // It also has only milliseconds, and the time of a message has nanoseconds.
  return time.toISOString().replace("Z", `${/\.\d{3}(\d{1,6})/.exec(clock)?.[1] ?? ""}Z`);
}

function readTimeAgo(text: string): string | undefined {
  try {
    const nanos = readLimit("The span", text, DURATION);
    return nanos === undefined ? undefined : new Date(Date.now() - Number(nanos / 1_000_000n)).toISOString();
  } catch {
    return undefined;
  }
}

/** Subjects, separated by spaces or commas. A subject may contain a comma, so one that is `known` stays whole. */
export function readSubjects(text: string, known: string[]): string[] {
  return text
    .split(/\s+/)
    .flatMap((word) => (known.includes(word) ? word : word.split(",")))
    .filter(Boolean);
}

/** What the decoders share: a cursor over untrusted bytes, and the form of their results. */

import { type Bytes, toBase64 } from "../bytes";
import type { Int } from "../json";

/** A decoded payload, which `toJson` can write. Bytes are Base64. */
export type Value = null | boolean | string | Int | Value[] | { [name: string]: Value };

export const DEPTH_MAX = 64;
/** A few bytes can claim billions of empty items. */
const VALUES_PER_BYTE_MAX = 8;
const VALUES_MIN = 1_000;
const VALUES_MAX = 500_000;
/** A schema repeats its names for every value, so the JSON can be far longer than the payload. */
const CHARACTERS_PER_BYTE_MAX = 64;
const CHARACTERS_MIN = 64 * 1024;
const CHARACTERS_MAX = 8 * 1024 * 1024;
const TOO_LONG = "Its JSON would be longer than the console decodes.";
const STRICT_UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export class Reader {
  private at = 0;

  /** Readers of nested data share their parent's `budget`. */
  constructor(
    private readonly data: Bytes,
    private readonly budget = {
      values: Math.min(VALUES_MIN + VALUES_PER_BYTE_MAX * data.length, VALUES_MAX),
      characters: charactersMax(data),
    },
  ) {}

  get isAtEnd(): boolean {
    return this.at === this.data.length;
  }

  /** Counts a value at this depth against the limits. */
  count(depth: number): void {
    if (depth > DEPTH_MAX) throw new Error(`It is nested more than ${DEPTH_MAX} levels deep.`);
    if (--this.budget.values < 0) throw new Error("It has more values than the console decodes.");
  }

  /** Counts text that is not a part of the data against the limits. */
  countText(text: string): string {
    this.budget.characters -= text.length;
    if (this.budget.characters < 0) throw new Error(TOO_LONG);
    return text;
  }

  nested(data: Bytes): Reader {
    return new Reader(data, this.budget);
  }

  take(length: Int): Bytes {
    if (length < 0 || length > this.data.length - this.at) throw new Error("It ends within a value.");
    return this.data.subarray(this.at, (this.at += Number(length)));
  }

  view(length: number): DataView {
    const { buffer, byteOffset } = this.take(length);
    return new DataView(buffer, byteOffset, length);
  }

  varint(): bigint {
    let value = 0n;
    for (let shift = 0n; shift < 70n; shift += 7n) {
      const byte = this.data[this.at++];
      if (byte === undefined) throw new Error("It ends within a value.");
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return BigInt.asUintN(64, value);
    }
    throw new Error("It has an integer of more than ten bytes.");
  }
}

function charactersMax(data: Bytes): number {
  return Math.min(CHARACTERS_MIN + CHARACTERS_PER_BYTE_MAX * data.length, CHARACTERS_MAX);
}

/** Throws if the JSON of a value would be too long for the data that it was decoded from. It does not build that JSON. */
export function checkLength(decoded: Value, data: Bytes): void {
  let left = charactersMax(data);
  const count = (value: Value) => {
    if (Array.isArray(value)) value.forEach(count);
    else if (typeof value === "object" && value !== null) Object.entries(value).forEach(count);
    else left -= (typeof value === "string" ? JSON.stringify(value) : String(value)).length;
    if (--left < 0) throw new Error(TOO_LONG);
  };
  count(decoded);
}

export function zigzag(value: bigint): bigint {
  return (value >> 1n) ^ -(value & 1n);
}

/** JSON has no NaN or infinity, so those become text. */
export function double(value: number): Value {
  return Number.isFinite(value) ? value : String(value);
}

/** The shortest decimal that is the same 32-bit float, so that 0.1 is not shown as 0.10000000149. */
export function float(value: number): Value {
  for (let digits = 1; digits < 9; digits += 1) {
    const rounded = Number(value.toPrecision(digits));
    if (Math.fround(rounded) === value) return double(rounded);
  }
  return double(value);
}

export function utf8(data: Bytes): string {
  try {
    return STRICT_UTF8.decode(data);
  } catch {
    throw new Error(`It has a string that is not UTF-8: ${toBase64(data.subarray(0, 30))} in Base64.`);
  }
}

/** The time in RFC 3339, or the count as it is if no date can hold it. */
export function time(count: bigint, perSecond: bigint): Value {
  const fraction = ((count % perSecond) + perSecond) % perSecond;
  const date = new Date(Number((count - fraction) / perSecond) * 1000);
  if (Number.isNaN(date.getTime())) return count;
  const digits = `.${String(perSecond + fraction).slice(1)}`.replace(/\.?0*$/, "");
  return date.toISOString().replace(".000", digits);
}

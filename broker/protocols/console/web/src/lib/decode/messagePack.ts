/** Decodes MessagePack. It allocates only for the values that it has read, never for a length that the data claims. */

import { type Bytes, toBase64, toText } from "../bytes";
import { toJson } from "../json";
import { double, float, Reader, type Value } from "./reader";

const TIMESTAMP = -1;

export function decodeMessagePack(data: Bytes): Value {
  const reader = new Reader(data);
  const decoded = value(reader, 0);
  if (!reader.isAtEnd) throw new Error("It has more bytes than one value.");
  return decoded;
}

function value(reader: Reader, depth: number): Value {
  reader.count(depth);
  const type = reader.view(1).getUint8(0);
  // The types of a family are consecutive, and each has twice the bytes of the one before.
  const sized = (first: number, bytes = 1) => unsigned(reader.take(bytes << (type - first)));
  if (type <= 0x7f) return type;
  if (type <= 0x8f) return map(reader, type & 0x0f, depth);
  if (type <= 0x9f) return items(type & 0x0f, () => value(reader, depth + 1));
  if (type <= 0xbf) return toText(reader.take(type & 0x1f));
  if (type === 0xc0) return null;
  if (type === 0xc1) throw new Error("It has a value of the unused type 0xc1.");
  if (type <= 0xc3) return type === 0xc3;
  if (type <= 0xc6) return toBase64(reader.take(sized(0xc4)));
  if (type <= 0xc9) return extension(reader, Number(sized(0xc7)));
  if (type === 0xca) return float(reader.view(4).getFloat32(0));
  if (type === 0xcb) return double(reader.view(8).getFloat64(0));
  if (type <= 0xcf) return sized(0xcc);
  if (type <= 0xd3) return BigInt.asIntN(8 << (type - 0xd0), sized(0xd0));
  if (type <= 0xd8) return extension(reader, 1 << (type - 0xd4));
  if (type <= 0xdb) return toText(reader.take(sized(0xd9)));
  if (type <= 0xdd) return items(Number(sized(0xdc, 2)), () => value(reader, depth + 1));
  if (type <= 0xdf) return map(reader, Number(sized(0xde, 2)), depth);
  return type - 0x100;
}

function unsigned(data: Bytes): bigint {
  return data.reduce((number, byte) => (number << 8n) | BigInt(byte), 0n);
}

function items<T>(count: number, item: () => T): T[] {
  const read = [];
  while (read.length < count) read.push(item());
  return read;
}

function map(reader: Reader, count: number, depth: number): Value {
  const key = () => {
    const read = value(reader, depth + 1);
    // The JSON of a key inside a key is escaped again, which doubles its length at each level.
    return typeof read === "string" ? read : reader.countText(toJson(read));
  };
  return Object.fromEntries(items(count, () => [key(), value(reader, depth + 1)] as const));
}

function extension(reader: Reader, length: number): Value {
  const type = reader.view(1).getInt8(0);
  const data = reader.take(length);
  return (type === TIMESTAMP ? timestamp(data) : undefined) ?? { extension: type, data: toBase64(data) };
}

/** `undefined` if it is malformed, or if no date can hold it. */
function timestamp(data: Bytes): string | undefined {
  if (![4, 8, 12].includes(data.length)) return undefined;
  const bits = unsigned(data);
  const [seconds, nanos] =
    data.length === 12 ? [BigInt.asIntN(64, bits), bits >> 64n] : [BigInt.asUintN(34, bits), bits >> 34n];
  const date = new Date(Number(seconds * 1_000n + nanos / 1_000_000n));
  return Number.isNaN(date.getTime()) ? undefined : date.toISOString();
}

import { decode, ExtData } from "@msgpack/msgpack";

import { type Bytes, toBase64 } from "../bytes";
import { toJson } from "../json";
import { DEPTH_MAX, double, type Value } from "./reader";

export function decodeMessagePack(data: Bytes): Value {
  const decoded = decode(data, {
    useBigInt64: true,
    // The library allocates an array for the length that the data claims.
    maxArrayLength: data.length,
    mapKeyConverter: (key) => (typeof key === "string" ? key : toJson(plain(key, 0))),
  });
  return plain(decoded, 0);
}

/** Replaces what JSON has no form for. */
function plain(value: unknown, depth: number): Value {
  if (depth > DEPTH_MAX) throw new Error(`It is nested more than ${DEPTH_MAX} levels deep.`);
  if (typeof value === "number") return double(value);
  if (typeof value !== "object" || value === null) return value as Value;
  if (value instanceof Uint8Array) return toBase64(value as Bytes);
  if (value instanceof Date) return value.toJSON();
  if (value instanceof ExtData) return { extension: value.type, data: plain(value.data, depth) };
  if (Array.isArray(value)) return value.map((item) => plain(item, depth + 1));
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, plain(item, depth + 1)]));
}

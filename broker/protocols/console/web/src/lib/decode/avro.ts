/** Decodes Avro's binary encoding with the writer's schema. */

import { type Bytes, toBase64, toHex } from "../bytes";
import { isObject } from "../json";
import { DEPTH_MAX, double, float, Reader, time, utf8, type Value, zigzag } from "./reader";

/** A schema, as the function that reads its values. */
export type AvroSchema = (reader: Reader, depth: number) => Value;

const long = (reader: Reader) => zigzag(reader.varint());
const sized = (reader: Reader) => reader.take(long(reader));

const PRIMITIVES = new Map<string, AvroSchema>([
  ["null", () => null],
  ["boolean", (reader) => pick([false, true], BigInt(reader.view(1).getUint8(0)), "boolean")],
  ["int", long],
  ["long", long],
  ["float", (reader) => float(reader.view(4).getFloat32(0, true))],
  ["double", (reader) => double(reader.view(8).getFloat64(0, true))],
  ["bytes", (reader) => toBase64(sized(reader))],
  ["string", (reader) => utf8(sized(reader))],
]);

/** The units in a second of each logical type that is a time. */
const TIMESTAMPS = new Map<unknown, bigint>([
  ["timestamp-millis", 1_000n],
  ["timestamp-micros", 1_000_000n],
  ["timestamp-nanos", 1_000_000_000n],
]);
const DECIMAL_BYTES_MAX = 64;
/** Every type keeps a copy of its namespace. */
const NAME_CHARACTERS_MAX = 500;
const CONTAINER_MAGIC = "4f 62 6a 01";
/** The first bytes and the length of each framing: single-object encoding, and Confluent's. */
const FRAMINGS = [
  ["c3 01", 10],
  ["00", 5],
] as const;

export function parseAvro(text: string): AvroSchema {
  return compile(JSON.parse(text), "", new Map(), 0);
}

/** Reads one value, which may be framed, or all values of a container file, which brings its own schema. */
export function decodeAvro(data: Bytes, schema: AvroSchema | undefined): Value {
  const start = toHex(data.subarray(0, 4));
  if (start === CONTAINER_MAGIC) return container(new Reader(data.subarray(4)));
  if (!schema) throw new Error("Set the schema that it was written with.");
  const whole = (from: number) => {
    const reader = new Reader(data.subarray(from));
    const value = schema(reader, 0);
    if (!reader.isAtEnd) throw new Error("It has more bytes than the schema describes.");
    return value;
  };
  try {
    return whole(0);
  } catch (error) {
    // A value can start as a framing does, so it is tried second.
    const framing = FRAMINGS.find(([first, length]) => start.startsWith(first) && data.length >= length);
    if (!framing) throw error;
    return whole(framing[1]);
  }
}

function container(reader: Reader): Value {
  const metadata = new Map(blocks(reader, 0, () => [utf8(sized(reader)), sized(reader)] as const));
  const text = (key: string) => utf8(metadata.get(key) ?? new Uint8Array());
  const codec = text("avro.codec") || "null";
  if (codec !== "null") throw new Error(`It is compressed with ${codec}, which the console does not read.`);
  const schema = parseAvro(text("avro.schema"));
  const values = [];
  // A marker of 16 bytes follows the header and each block.
  for (reader.take(16); !reader.isAtEnd; reader.take(16)) {
    let count = long(reader);
    for (const block = reader.nested(sized(reader)); count > 0; count -= 1n) {
      block.count(0);
      values.push(schema(block, 0));
    }
  }
  return values;
}

function compile(
  json: unknown,
  namespace: string,
  named: Map<string, AvroSchema>,
  level: number,
): AvroSchema {
  if (level > DEPTH_MAX) throw new Error(`The schema is nested more than ${DEPTH_MAX} levels deep.`);
  const inner = (json: unknown, space = namespace) => compile(json, space, named, level + 1);
  if (typeof json === "string") {
    const known = PRIMITIVES.get(json) ?? named.get(`${namespace}.${json}`) ?? named.get(json);
    if (!known) throw new Error(`The schema does not define the type ${json}.`);
    return known;
  }
  if (Array.isArray(json)) {
    const branches = json.map((branch) => inner(branch));
    return (reader, depth) => pick(branches, long(reader), "union")(reader, depth);
  }
  if (!isObject(json) || json.type === undefined) throw new Error("A type in the schema is missing.");

  const define = (schema: AvroSchema) => {
    named.set(fullName(json, namespace), schema);
    return schema;
  };
  switch (json.type) {
    case "record":
    case "error": {
      // It is defined before its fields, which may refer to it.
      const record = define((reader, depth) => {
        const entries = fields.map(([name, schema]): [string, Value] => {
          reader.count(depth);
          return [name, schema(reader, depth + 1)];
        });
        return Object.fromEntries(entries);
      });
      const space = fullName(json, namespace).split(".").slice(0, -1).join(".");
      const fields = list(json, "fields").map((field): [string, AvroSchema] => {
        if (!isObject(field) || typeof field.name !== "string") throw new Error("A field has no name.");
        return [field.name, inner(field.type, space)];
      });
      return record;
    }
    case "enum": {
      const symbols = list(json, "symbols").map(String);
      return define((reader) => pick(symbols, long(reader), "enum"));
    }
    case "fixed": {
      const { size } = json;
      if (typeof size !== "number" || !Number.isInteger(size)) throw new Error("A fixed type has no size.");
      return define((reader) => decimalOrBytes(reader.take(size), json));
    }
    case "bytes":
      return (reader) => decimalOrBytes(sized(reader), json);
    case "array": {
      const item = inner(json.items);
      return (reader, depth) => blocks(reader, depth, () => item(reader, depth + 1));
    }
    case "map": {
      const value = inner(json.values);
      return (reader, depth) =>
        Object.fromEntries(
          blocks(reader, depth, () => [utf8(sized(reader)), value(reader, depth + 1)] as const),
        );
    }
    default: {
      const perSecond = json.type === "long" ? TIMESTAMPS.get(json.logicalType) : undefined;
      return perSecond ? (reader) => time(long(reader), perSecond) : inner(json.type);
    }
  }
}

function fullName({ name, namespace }: Record<string, unknown>, enclosing: string): string {
  if (typeof name !== "string") throw new Error("A record, enum or fixed type has no name.");
  const space = typeof namespace === "string" ? namespace : enclosing;
  const full = name.includes(".") || !space ? name : `${space}.${name}`;
  if (full.length > NAME_CHARACTERS_MAX)
    throw new Error(`A type's name has more than ${NAME_CHARACTERS_MAX} characters.`);
  return full;
}

function list(json: Record<string, unknown>, key: string): unknown[] {
  const value = json[key];
  if (!Array.isArray(value)) throw new Error(`A type in the schema has no list of ${key}.`);
  return value;
}

function pick<T>(choices: T[], index: bigint, kind: string): T {
  const choice = choices[Number(index)];
  if (choice === undefined) throw new Error(`It has the invalid ${kind} ${index}.`);
  return choice;
}

/** Reads the items of an array or map. A negative count is followed by the size of its block. */
function blocks<T>(reader: Reader, depth: number, item: () => T): T[] {
  const items = [];
  for (let count = long(reader); count !== 0n; count = long(reader)) {
    if (count < 0) long(reader);
    for (let left = Math.abs(Number(count)); left > 0; left -= 1) {
      reader.count(depth);
      items.push(item());
    }
  }
  return items;
}

/** A decimal is shown as text, which keeps all its digits. */
function decimalOrBytes(data: Bytes, { logicalType, scale = 0 }: Record<string, unknown>): Value {
  const places =
    typeof scale === "number" && scale >= 0 && scale <= 3 * DECIMAL_BYTES_MAX ? scale : undefined;
  if (logicalType !== "decimal" || places === undefined || data.length > DECIMAL_BYTES_MAX)
    return toBase64(data);
  const unscaled = BigInt.asIntN(8 * data.length, BigInt(`0x0${toHex(data).replaceAll(" ", "")}`));
  const digits = String(unscaled < 0 ? -unscaled : unscaled).padStart(places + 1, "0");
  return `${unscaled < 0 ? "-" : ""}${places ? `${digits.slice(0, -places)}.${digits.slice(-places)}` : digits}`;
}

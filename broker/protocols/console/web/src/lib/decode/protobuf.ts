/** Decodes Protobuf. Fields that the schema does not describe are shown by number, as `protoc --decode_raw` shows them. */

import { type Bytes, toBase64 } from "../bytes";
import { isObject } from "../json";
import { type Field, type ProtoSchema, resolve } from "./protoSchema";
import { double, float, Reader, time, utf8, type Value, zigzag } from "./reader";

const [VARINT, FIXED64, DELIMITED, FIXED32] = [0, 1, 2, 5];
const NO_SCHEMA: ProtoSchema = { messages: new Map(), enums: new Map() };

type Scalar = [wireType: number, read: (reader: Reader) => Value];

const SCALARS = new Map<string, Scalar>([
  ["int32", [VARINT, (reader) => BigInt.asIntN(32, reader.varint())]],
  ["int64", [VARINT, (reader) => BigInt.asIntN(64, reader.varint())]],
  ["uint32", [VARINT, (reader) => BigInt.asUintN(32, reader.varint())]],
  ["uint64", [VARINT, (reader) => reader.varint()]],
  ["sint32", [VARINT, (reader) => zigzag(reader.varint())]],
  ["sint64", [VARINT, (reader) => zigzag(reader.varint())]],
  ["bool", [VARINT, (reader) => reader.varint() !== 0n]],
  ["fixed32", [FIXED32, (reader) => reader.view(4).getUint32(0, true)]],
  ["sfixed32", [FIXED32, (reader) => reader.view(4).getInt32(0, true)]],
  ["float", [FIXED32, (reader) => float(reader.view(4).getFloat32(0, true))]],
  ["fixed64", [FIXED64, (reader) => reader.view(8).getBigUint64(0, true)]],
  ["sfixed64", [FIXED64, (reader) => reader.view(8).getBigInt64(0, true)]],
  ["double", [FIXED64, (reader) => double(reader.view(8).getFloat64(0, true))]],
  ["string", [DELIMITED, (reader) => utf8(delimited(reader))]],
  ["bytes", [DELIMITED, (reader) => toBase64(delimited(reader))]],
]);

export function decodeProtobuf(data: Bytes, schema = NO_SCHEMA, type = ""): Value {
  const reader = new Reader(data);
  // No message starts with 0. Confluent's framing does, followed by a schema id and the indexes of the message type.
  if (data[0] === 0 && data.length > 5) {
    reader.take(5);
    for (let indexes = zigzag(reader.varint()); indexes > 0; indexes -= 1n) reader.varint();
  }
  return message(reader, schema, type, 0);
}

function message(reader: Reader, schema: ProtoSchema, type: string, depth: number): Record<string, Value> {
  const fields = schema.messages.get(type);
  const found = new Map<number, Value[]>();
  while (!reader.isAtEnd) {
    reader.count(depth);
    const tag = reader.varint();
    const [number, wireType] = [Number(tag >> 3n), Number(tag & 7n)];
    if (number === 0 || number >= 2 ** 29) throw new Error(`It has a field with the number ${number}.`);
    const values = found.get(number) ?? [];
    found.set(number, values);
    const field = fields?.get(number);
    const scalar = field && readerOf(field, schema, type, depth);
    if (!field || !scalar) {
      values.push(unknown(reader, wireType, depth));
    } else if (wireType === scalar[0]) {
      values.push(scalar[1](reader));
    } else if (wireType === DELIMITED && field.shape === "repeated") {
      for (const packed = reader.nested(delimited(reader)); !packed.isAtEnd;) {
        packed.count(depth);
        values.push(scalar[1](packed));
      }
    } else {
      throw new Error(`Its field ${number} is no ${field.type}, as ${type}.${field.name} is.`);
    }
  }
  return Object.fromEntries(
    Array.from(found, ([number, values]) => {
      const field = fields?.get(number);
      return [field?.name ?? number, combine(values, field)];
    }),
  );
}

/** How to read one value of a field. `undefined` if its type is in a file that the schema lacks. */
function readerOf(field: Field, schema: ProtoSchema, scope: string, depth: number): Scalar | undefined {
  const scalar = SCALARS.get(field.type);
  if (scalar) return scalar;
  const inner = (reader: Reader, type: string) =>
    message(reader.nested(delimited(reader)), schema, type, depth + 1);
  if (/^\.?google\.protobuf\.Timestamp$/.test(field.type))
    return [DELIMITED, (reader) => timestamp(inner(reader, ""))];
  const type = resolve(schema, scope, field.type);
  if (type === undefined) return undefined;
  const names = schema.enums.get(type);
  if (!names) return [DELIMITED, (reader) => inner(reader, type)];
  const named = (number: number) => names.get(number) ?? number;
  return [VARINT, (reader) => named(Number(BigInt.asIntN(32, reader.varint())))];
}

function timestamp(fields: Record<string, Value>): Value {
  const { 1: seconds = 0n, 2: nanos = 0n } = fields;
  if (typeof seconds !== "bigint" || typeof nanos !== "bigint") return fields;
  return time(BigInt.asIntN(64, seconds) * 1_000_000_000n + nanos, 1_000_000_000n);
}

/** The value of a field that occurs this many times. */
function combine(values: Value[], field: Field | undefined): Value {
  if (field?.shape === "map") {
    const entries = values as { key?: string | bigint | boolean | number; value?: Value }[];
    return Object.fromEntries(entries.map(({ key = "", value = null }) => [String(key), value]));
  }
  if (field ? field.shape === "repeated" : values.length > 1) return values;
  // The last occurrence counts, and those of a message are merged.
  if (values.length === 1 || !values.every(isObject)) return values.at(-1) ?? null;
  return Object.fromEntries(values.flatMap((one) => Object.entries(one as Record<string, Value>)));
}

function unknown(reader: Reader, wireType: number, depth: number): Value {
  if (wireType === VARINT) return reader.varint();
  if (wireType === FIXED32) return `0x${reader.view(4).getUint32(0, true).toString(16).padStart(8, "0")}`;
  if (wireType === FIXED64) return `0x${reader.view(8).getBigUint64(0, true).toString(16).padStart(16, "0")}`;
  if (wireType !== DELIMITED) throw new Error(`It has a field of the wire type ${wireType}.`);
  // The bytes do not say what they are, so this guesses: readable text, then a message, then other text.
  const data = delimited(reader);
  const text = attempt(() => utf8(data));
  if (text !== undefined && !/\p{Cc}/u.test(text)) return text;
  return attempt(() => message(reader.nested(data), NO_SCHEMA, "", depth + 1)) ?? text ?? toBase64(data);
}

function delimited(reader: Reader): Bytes {
  return reader.take(reader.varint());
}

function attempt<T>(read: () => T): T | undefined {
  try {
    return read();
  } catch {
    return undefined;
  }
}

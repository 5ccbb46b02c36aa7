/** Binary formats of payloads. The URL's `view` has the format, and the browser keeps a schema for each stream or bucket. */

import { useMemo, useState } from "preact/hooks";

import { header, type Message, payload } from "../../api/messages";
import { useSession } from "../../api/session";
import { FormDialog, openDialog } from "../../components/Dialog";
import { Input, Select } from "../../components/Field";
import type { Bytes } from "../../lib/bytes";
import { decodeAvro, parseAvro } from "../../lib/decode/avro";
import { decodeMessagePack } from "../../lib/decode/messagePack";
import { decodeProtobuf } from "../../lib/decode/protobuf";
import { parseProto } from "../../lib/decode/protoSchema";
import { checkLength, type Value } from "../../lib/decode/reader";
import { bytes } from "../../lib/format";
import { asError } from "../../lib/query";
import { replaceParams, useRoute } from "../../lib/router";
import { Store, useStore } from "../../lib/store";

export const FORMATS = { protobuf: "Protobuf", avro: "Avro", msgpack: "MessagePack" };
export type Format = keyof typeof FORMATS;

const SCHEMA_CHARACTERS_MAX = 256 * 1024;
const DECODED_BYTES_MAX = 1024 * 1024;
/** Counts the changes of schemas. */
const saves = new Store(0);

export interface Decoder {
  format: Format;
  /** The key of its schema in the browser's storage. */
  key: string;
  schema: string;
  /** Protobuf's message types, and the selected one. */
  types: string[];
  type?: string;
  decode: (message: Message) => { value: Value; error?: undefined } | { error: string };
}

export function isFormat(view: string | undefined): view is Format {
  return view !== undefined && Object.hasOwn(FORMATS, view);
}

/** The format that a message's content type names. */
export function declaredFormat(message: Message): Format | undefined {
  const declared = message.event?.datacontenttype ?? header(message, "Content-Type");
  const type = typeof declared === "string" ? declared.toLowerCase() : "";
  if (type.includes("json")) return undefined;
  return (Object.keys(FORMATS) as Format[]).find((format) => type.includes(format));
}

/** The decoder of this page for a view, if that is a binary format. */
export function useDecoder(view: string | undefined): Decoder | undefined {
  const { path, params } = useRoute();
  const key = `levee.schema:${JSON.stringify([useSession().account, ...path, view])}`;
  useStore(saves);
  const schema = isFormat(view) ? load(key) : "";
  return useMemo(
    () => (isFormat(view) ? decoder(view, key, schema, params.type) : undefined),
    [view, key, schema, params.type],
  );
}

function decoder(format: Format, key: string, schema: string, wantedType: string | undefined): Decoder {
  let parsed: Parsed;
  try {
    parsed = parse(format, schema, wantedType);
  } catch (error) {
    return { format, key, schema, types: [], decode: () => ({ error: asError(error).message }) };
  }
  const decode = (message: Message) => {
    if (message.truncated || message.size > DECODED_BYTES_MAX)
      return { error: `The console decodes whole payloads of up to ${bytes(DECODED_BYTES_MAX)}.` };
    try {
      const data = payload(message);
      const value = parsed.read(data);
      checkLength(value, data);
      return { value };
    } catch (error) {
      return { error: asError(error).message };
    }
  };
  return { format, key, schema, types: parsed.types ?? [], type: parsed.type, decode };
}

interface Parsed {
  types?: string[];
  type?: string;
  read: (data: Bytes) => Value;
}

/** Throws if the schema is not valid. It may be empty. */
function parse(format: Format, text: string, wantedType?: string): Parsed {
  if (format === "msgpack") return { read: decodeMessagePack };
  if (format === "avro") {
    const schema = text ? parseAvro(text) : undefined;
    return { read: (data) => decodeAvro(data, schema) };
  }
  const schema = text ? parseProto(text) : undefined;
  // The entries of maps have a space in their names.
  const types = [...(schema?.messages.keys() ?? [])].filter((name) => !name.includes(" "));
  const type = types.find((name) => name === wantedType) ?? types[0];
  return { types, type, read: (data) => decodeProtobuf(data, schema, type) };
}

function load(key: string): string {
  try {
    return localStorage.getItem(key) ?? "";
  } catch {
    return "";
  }
}

export function SchemaControls({ decoder }: { decoder: Decoder }) {
  const { format, schema, types, type = "" } = decoder;
  if (format === "msgpack") return null;
  return (
    <div class="toolbar">
      {types.length > 0 && (
        <Select
          label="Message type"
          options={Object.fromEntries(types.map((name) => [name, name]))}
          value={type}
          onChange={(type) => replaceParams({ type })}
        />
      )}
      <button onClick={() => openDialog(<SchemaDialog decoder={decoder} />)}>
        {schema ? "Edit schema" : "Set schema"}
      </button>
      {!schema && format === "protobuf" && <small>Without one, fields have numbers and guessed types.</small>}
    </div>
  );
}

function SchemaDialog({ decoder: { format, key, schema } }: { decoder: Decoder }) {
  const [text, setText] = useState(schema);
  const save = () => {
    if (text.length > SCHEMA_CHARACTERS_MAX)
      throw new Error(`A schema has at most ${SCHEMA_CHARACTERS_MAX} characters.`);
    const entered = text.trim() ? text : "";
    parse(format, entered);
    if (entered) localStorage.setItem(key, entered);
    else localStorage.removeItem(key);
    saves.set(saves.value + 1);
    return entered ? "Saved the schema in this browser." : "Removed the schema.";
  };
  return (
    <FormDialog title={`${FORMATS[format]} schema`} submit="Save" action={() => Promise.resolve(save())}>
      <Input
        label="Schema"
        rows={16}
        hint={`${
          format === "avro"
            ? "The JSON schema that the messages were written with."
            : "A .proto file, followed by the files that it imports."
        } It stays in this browser.`}
        value={text}
        onChange={setText}
      />
    </FormDialog>
  );
}

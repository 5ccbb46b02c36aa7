/** A payload as JSON, text, hex or a CloudEvent, or decoded from a binary format. */

import { useMemo } from "preact/hooks";

import { isTombstone, type Message, payload } from "../../api/messages";
import { Code, CopyButton, Json } from "../../components/Code";
import { Segments } from "../../components/Field";
import { Facts } from "../../components/Page";
import { Notice } from "../../components/States";
import { Clipped, Text } from "../../components/Text";
import { download, fromBase64, hexDump, toHex, toText } from "../../lib/bytes";
import { bytes, count } from "../../lib/format";
import { isJson, toJson } from "../../lib/json";
import { replaceParams, useRoute } from "../../lib/router";
import { declaredFormat, type Decoder, type Format, FORMATS, SchemaControls, useDecoder } from "./decoding";

const TEXT_BYTES_MAX = 256 * 1024;
const HEX_BYTES_MAX = 16 * 1024;

type View = "event" | "json" | "text" | "hex" | Format;

/** The start of a payload, on one line. It is decoded if the page's view or its content type is a binary format. */
export function Preview({ message, href }: { message: Message; href?: string }) {
  const decoder = useDecoder(useRoute().params.view ?? declaredFormat(message));
  // A list keeps only the start of each payload. The characters are copied, because a slice would keep its whole string.
  const decoded = useMemo(() => {
    const result = decoder?.decode(message);
    return result && result.error === undefined
      ? toJson(result.value).slice(0, 300).split("").join("")
      : undefined;
  }, [decoder, message]);
  const { data, data_base64, size } = message;
  if (size === 0) return <span class="muted">{isTombstone(message) ? "tombstone" : "empty"}</span>;
  const text =
    decoded ??
    (data_base64 === undefined
      ? (data ?? "").slice(0, 300).replace(/[ \t\r\n]+/g, " ")
      : toHex(fromBase64(data_base64.slice(0, 64))));
  return (
    <span class="preview">
      <Clipped mono value={text} href={href} />
    </span>
  );
}

export function Payload({ message, fileName }: { message: Message; fileName: string }) {
  const data = useMemo(() => payload(message), [message]);
  const views = useMemo(() => viewsOf(message), [message]);
  const wanted = useRoute().params.view;
  const names = Object.keys(views) as View[];
  const view =
    names.find((name) => name === wanted) ??
    declaredFormat(message) ??
    (message.data === undefined && !message.event ? "hex" : (names[0] ?? "hex"));
  const decoder = useDecoder(view);
  const isHex = view === "hex" || (view === "event" && message.data === undefined);
  const shownBytes = Math.min(data.length, isHex ? HEX_BYTES_MAX : TEXT_BYTES_MAX);
  const text = () => toText(data.subarray(0, shownBytes));
  return (
    <>
      <div class="toolbar">
        <Segments label="View" value={view} options={views} onChange={(view) => replaceParams({ view })} />
        {!message.truncated && (
          <div class="actions">
            {message.data !== undefined && <CopyButton text={message.data} />}
            <button class="small" onClick={() => download(fileName, data)}>
              Download
            </button>
          </div>
        )}
      </div>
      {view === "event" && message.event && <Attributes event={message.event} />}
      {decoder ? (
        <Decoded message={message} decoder={decoder} />
      ) : isHex ? (
        <Code label="Payload" wrap={false}>
          {hexDump(data.subarray(0, shownBytes))}
        </Code>
      ) : view !== "text" && views.json ? (
        <Json label="Payload" text={text()} />
      ) : (
        <Code label="Payload">
          <Text multiline value={text()} />
        </Code>
      )}
      {!decoder && shownBytes < message.size && (
        <small>
          Showing the first {bytes(shownBytes)} of {bytes(message.size)}.
        </small>
      )}
    </>
  );
}

function Decoded({ message, decoder }: { message: Message; decoder: Decoder }) {
  const decoded = useMemo(() => decoder.decode(message), [decoder, message]);
  return (
    <>
      <SchemaControls decoder={decoder} />
      {decoded.error === undefined ? (
        <DecodedJson text={toJson(decoded.value)} />
      ) : (
        <Notice tone="warn">{`The payload cannot be shown as ${FORMATS[decoder.format]}. ${decoded.error}`}</Notice>
      )}
    </>
  );
}

/** Indentation can multiply the length of JSON, so a long one is cut and shown as it is. */
function DecodedJson({ text }: { text: string }) {
  if (text.length <= TEXT_BYTES_MAX) return <Json label="Payload" text={text} />;
  return (
    <>
      <Code label="Payload">
        <Text multiline value={text.slice(0, TEXT_BYTES_MAX)} />
      </Code>
      <small>
        Showing the first {count(TEXT_BYTES_MAX)} of {count(text.length)} characters. An export has all of
        them.
      </small>
    </>
  );
}

/** The views that suit a message, the best first. */
function viewsOf({ event, data, size }: Message): Partial<Record<View, string>> {
  const json = data !== undefined && size <= TEXT_BYTES_MAX && isJson(data);
  return {
    ...(event && { event: "CloudEvent" }),
    ...(json && { json: "JSON" }),
    text: "Text",
    hex: "Hex",
    ...FORMATS,
  };
}

function Attributes({ event }: { event: Record<string, unknown> }) {
  const attributes = Object.entries(event).filter(([name]) => name !== "data" && name !== "data_base64");
  return (
    <Facts
      entries={attributes.map(([name, value]) => [
        name,
        <code key={name}>
          <Text value={typeof value === "string" ? value : toJson(value)} />
        </code>,
      ])}
    />
  );
}

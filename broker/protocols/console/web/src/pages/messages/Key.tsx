/** A record's key: as text, or in hex if it is binary. */

import { Code } from "../../components/Code";
import { Clipped, Text } from "../../components/Text";
import { fromBase64, toHex, toText } from "../../lib/bytes";

const ENCODED = "base64:";
/** A longer key gets a box that scrolls, so that the payload stays in view. */
const INLINE_CHARACTERS_MAX = 200;

export function Key({ value, isWhole = false }: { value: string | undefined; isWhole?: boolean }) {
  const { text, isHex } = decode(value ?? "");
  if (text === "") return <span class="muted">{value === undefined ? "null" : "empty"}</span>;
  return (
    <div class="key">
      {isHex && <small>hex </small>}
      {!isWhole ? (
        <Clipped mono value={text} />
      ) : text.length > INLINE_CHARACTERS_MAX ? (
        <Code label="Key">
          <Text value={text} />
        </Code>
      ) : (
        <code>
          <Text value={text} />
        </code>
      )}
    </div>
  );
}

/** The server also encodes text that a header cannot hold, such as two lines. */
function decode(key: string): { text: string; isHex: boolean } {
  if (!key.startsWith(ENCODED)) return { text: key, isHex: false };
  const data = fromBase64(key.slice(ENCODED.length));
  const text = toText(data);
  const isHex = /\ufffd|(?![\t\r\n])\p{Cc}/u.test(text);
  return { text: isHex ? toHex(data) : text, isHex };
}

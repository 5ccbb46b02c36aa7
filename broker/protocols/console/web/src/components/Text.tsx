/** Text that users of the broker chose: names, subjects, headers and payloads. */

import { ago, isTime, localTime, NONE } from "../lib/format";
import { escapeCharacter, splitInvisible, visible } from "../lib/invisible";

/** Beyond this many, escapes are not highlighted, which bounds the number of elements. */
const HIGHLIGHTS_MAX = 500;

/** Shows invisible characters as escapes, and keeps right-to-left text from reordering its surroundings. */
export function Text({ value, multiline = false }: { value: string; multiline?: boolean }) {
  const parts = splitInvisible(value);
  const isPlain = (part: string, at: number) =>
    at % 2 === 0 || (multiline && (part === "\n" || part === "\t"));
  const shown = parts.map((part, at) => (isPlain(part, at) ? part : escapeCharacter(part)));
  if (parts.length > 2 * HIGHLIGHTS_MAX) return <bdi dir="ltr">{shown.join("")}</bdi>;
  return (
    <bdi dir="ltr">
      {shown.map((text, at) =>
        text === parts[at] ? (
          text
        ) : (
          <span key={at} class="escape">
            {text}
          </span>
        ),
      )}
    </bdi>
  );
}

/** One line that is cut to fit its cell, with the whole text as its tooltip. */
export function Clipped({ value, href, mono = false }: { value: string; href?: string; mono?: boolean }) {
  const props = { class: mono ? "clipped mono" : "clipped", title: visible(value.slice(0, 1000)) };
  const text = <Text value={value.slice(0, 300)} />;
  return href === undefined ? (
    <span {...props}>{text}</span>
  ) : (
    <a href={href} {...props}>
      {text}
    </a>
  );
}

export function Time({ value, relative = false }: { value: string | undefined; relative?: boolean }) {
  if (!isTime(value)) return <>{NONE}</>;
  return (
    <time dateTime={value} title={value}>
      {relative ? ago((Date.now() - Date.parse(value)) / 1000) : localTime(value)}
    </time>
  );
}

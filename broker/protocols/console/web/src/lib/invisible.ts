/** Control, bidirectional and zero-width characters, which can make one name look like another. */

/** All of them but the zero-width joiner between emoji. The group makes `split` keep the matches. */
const INVISIBLE =
  /((?!(?<=[\p{Extended_Pictographic}\p{Emoji_Modifier}\ufe0f])\u200d)[\p{Cc}\p{Cf}\p{Zl}\p{Zp}])/u;

const NAMES: Record<string, string> = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** Splits text so that the parts at odd positions are single invisible characters. */
export function splitInvisible(text: string): string[] {
  return text.split(INVISIBLE);
}

export function escapeCharacter(character: string): string {
  return NAMES[character] ?? `\\u{${(character.codePointAt(0) ?? 0).toString(16)}}`;
}

/** The text with escapes for its invisible characters, for titles and labels. */
export function visible(text: string): string {
  return splitInvisible(text)
    .map((part, at) => (at % 2 ? escapeCharacter(part) : part))
    .join("");
}

/** Command lines for bash and zsh. */

import { fromText } from "./bytes";
import { splitInvisible } from "./invisible";

export function commandLine(words: string[]): string {
  return words.map(quote).join(" ");
}

function quote(word: string): string {
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word)) return word;
  // A terminal interprets pasted control characters even inside quotes, so they are written as escapes.
  const escaped = (part: string) =>
    Array.from(fromText(part), (byte) => `\\x${byte.toString(16).padStart(2, "0")}`).join("");
  const parts = splitInvisible(word).map((part, at) =>
    at % 2 ? `$'${escaped(part)}'` : `'${part.replaceAll("'", "'\\''")}'`,
  );
  return parts.join("");
}

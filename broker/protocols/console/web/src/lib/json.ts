/** JSON that keeps 64-bit integers exact: sequences, limits and nanoseconds can all exceed 2^53. */

/** An integer of the API. It is a `bigint` only if a `number` cannot hold it. */
export type Int = number | bigint;

/** JSON with source text access, which TypeScript's library does not declare yet. */
const json = JSON as unknown as {
  parse(
    text: string,
    reviver: (key: string, value: unknown, context?: { source?: string }) => unknown,
  ): unknown;
  rawJSON(text: string): unknown;
};

export function parseJson(text: string): unknown {
  // A reviver makes parsing several times slower, and most documents have no long number.
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  return json.parse(text, (_, value, context) => {
    const source = context?.source ?? "";
    return !Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? BigInt(source) : value;
  });
}

export function toJson(value: unknown, indent?: number): string {
  const replacer = (_: string, item: unknown) =>
    typeof item === "bigint" ? json.rawJSON(String(item)) : item;
  return JSON.stringify(value, replacer, indent);
}

export function isJson(text: string): boolean {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

export function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

export interface Token {
  kind: "key" | "string" | "literal" | "plain";
  text: string;
}

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"(\s*:)?|\{\s*\}|\[\s*\]|[{}[\],]|[^\s{}[\],"]+/g;
const INDENT_LEVELS_MAX = 40;

/** Indents valid JSON without parsing it, so numbers, escapes and duplicate keys stay as they were written. */
export function indentJson(text: string): Token[] {
  const tokens: Token[] = [];
  let depth = 0;
  const newline = () => "\n" + "  ".repeat(Math.min(depth, INDENT_LEVELS_MAX));
  const plain = (text: string) => tokens.push({ kind: "plain", text });
  for (const [token, colon] of text.matchAll(TOKEN)) {
    if (colon) {
      tokens.push({ kind: "key", text: token.slice(0, -colon.length) });
      plain(": ");
    } else if (token === "{" || token === "[") {
      depth += 1;
      plain(token + newline());
    } else if (token === "}" || token === "]") {
      depth -= 1;
      plain(newline() + token);
    } else if (token === ",") {
      plain(token + newline());
    } else if (/^[{[]/.test(token)) {
      plain(token.replace(/\s/g, ""));
    } else {
      tokens.push({ kind: token.startsWith('"') ? "string" : "literal", text: token });
    }
  }
  return tokens;
}

/**
 * Translates a condition on the fields of a payload, such as `total > 100`, into the filters of a trigger, which the server evaluates.
 *
 * The words are CESQL's. CESQL itself reads only an event's attributes and has no decimals, so each comparison becomes a `data` pattern.
 */

import { parseJson } from "./json";
import { asError } from "./query";

const LENGTH_MAX = 1024;
const NUMBER = /^-?(0|[1-9]\d*)(\.\d+)?(e[+-]?\d+)?$/i;
const TOKEN = /'(?:[^']|'')*'|"(?:[^"]|"")*"|[<>!=]=|<>|[\p{L}\p{N}_$@.+-]+|\S/gu;
const FIELD = /^[\p{L}\p{N}_$@-]+(\.[\p{L}\p{N}_$@-]+)*$/u;
const ORDERS = ["<", "<=", ">", ">="];

/** Takes a condition, or filters that are JSON already. Throws an error that says what was expected, and where. */
export function toFilters(text: string): unknown[] {
  if (text.length > LENGTH_MAX) throw new Error(`A condition has at most ${LENGTH_MAX} characters.`);
  if (!/^\s*[[{]/.test(text)) return [new Parser(text).whole()];
  try {
    return [parseJson(text)].flat();
  } catch (error) {
    throw new Error(`The filter is not valid JSON: ${asError(error).message}`);
  }
}

class Parser {
  private readonly tokens: RegExpExecArray[];
  private next = 0;

  constructor(text: string) {
    this.tokens = [...text.matchAll(TOKEN)];
  }

  whole(): unknown {
    const filter = this.chain();
    if (this.peek() !== "") this.fail("AND, OR or the end");
    return filter;
  }

  /** CESQL and SQL disagree on whether AND binds more tightly than OR, so a mixture is refused. */
  private chain(): unknown {
    const filters = [this.term()];
    const [word, other] = this.peek().toUpperCase() === "OR" ? ["OR", "AND"] : ["AND", "OR"];
    while (this.take(word)) filters.push(this.term());
    if (this.take(other)) throw new Error("Use parentheses to mix AND and OR.");
    return filters.length === 1 ? filters[0] : { [word === "OR" ? "any" : "all"]: filters };
  }

  private term(): unknown {
    if (this.take("NOT")) return { not: this.term() };
    if (this.take("EXISTS")) return pattern(this.field(), [{ exists: true }]);
    if (!this.take("(")) return pattern(this.field(), this.alternatives());
    const filter = this.chain();
    this.expect(")");
    return filter;
  }

  private alternatives(): unknown[] {
    const order = ORDERS.find((symbol) => this.take(symbol));
    if (order) return [{ numeric: [order, this.number()] }];
    if (this.take("=") || this.take("==")) return [this.value()];
    if (this.take("!=") || this.take("<>")) return [{ "anything-but": [this.value()] }];
    if (this.take("NOT")) return [{ "anything-but": this.set("LIKE or IN") }];
    return this.set("=, !=, <, <=, >, >=, LIKE or IN");
  }

  private set(expected: string): unknown[] {
    if (this.take("LIKE")) return [{ wildcard: wildcard(this.text("a text in quotes")) }];
    if (!this.take("IN")) this.fail(expected);
    this.expect("(");
    const values = [this.value()];
    while (this.take(",")) values.push(this.value());
    this.expect(")");
    return values;
  }

  private field(): string[] {
    return this.token(FIELD, "a field, such as total or customer.name").split(".");
  }

  private value(): unknown {
    if (NUMBER.test(this.peek())) return this.number();
    const word = ["true", "false", "null"].find((word) => this.take(word));
    return word ? parseJson(word) : this.text("a number, a text in quotes, true, false or null");
  }

  private number(): unknown {
    return parseJson(this.token(NUMBER, "a number"));
  }

  private text(expected: string): string {
    const quoted = this.token(/^['"]./s, expected);
    const quote = quoted.charAt(0);
    return quoted.slice(1, -1).replaceAll(quote + quote, quote);
  }

  private token(form: RegExp, expected: string): string {
    const token = this.peek();
    if (!form.test(token)) this.fail(expected);
    this.next += 1;
    return token;
  }

  private peek(): string {
    return this.tokens[this.next]?.[0] ?? "";
  }

  private take(word: string): boolean {
    const isNext = this.peek().toUpperCase() === word.toUpperCase();
    this.next += Number(isNext);
    return isNext;
  }

  private expect(symbol: string): void {
    if (!this.take(symbol)) this.fail(`“${symbol}”`);
  }

  private fail(expected: string): never {
    const token = this.tokens[this.next];
    const place = token ? `character ${token.index + 1}` : "its end";
    throw new Error(`The condition needs ${expected} at ${place}.`);
  }
}

function pattern(path: string[], alternatives: unknown[]): unknown {
  return { data: path.reduceRight<unknown>((inner, name) => ({ [name]: inner }), alternatives) };
}

/** In a wildcard, `*` does what `%` does after LIKE. */
function wildcard(like: string): string {
  return like.replace(/\\%|[%*]/g, (found) => (found === "%" ? "*" : found === "*" ? "\\*" : "%"));
}

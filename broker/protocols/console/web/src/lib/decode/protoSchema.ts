/** Reads the messages and enums of .proto files, which may be pasted one after another. It skips all that decoding does not need. */

import { DEPTH_MAX } from "./reader";

export interface Field {
  name: string;
  /** A scalar's name, or a message's or enum's as it was written. */
  type: string;
  /** A map is a repeated message with the fields `key` and `value`. */
  shape: "single" | "repeated" | "map";
}

/** Types by their full names. */
export interface ProtoSchema {
  messages: Map<string, Map<number, Field>>;
  enums: Map<string, Map<number, string>>;
}

const TOKEN = /\/\/.*|\/\*[^]*?\*\/|"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|[\w.-]+|\S/g;
const SKIPPED = new Set(["option", "reserved", "extensions", "extend", "import", "service"]);

/** Throws an error that names the line if the text is not such a file. */
export function parseProto(text: string): ProtoSchema {
  const parser = new Parser(text);
  parser.file();
  if (parser.schema.messages.size === 0) throw new Error("The schema defines no message.");
  return parser.schema;
}

/** Finds a type by Protobuf's rule: in the scope of its use, and then in each scope around that. */
export function resolve({ messages, enums }: ProtoSchema, scope: string, type: string): string | undefined {
  const parts = type.startsWith(".") ? [] : scope.split(".");
  for (let length = parts.length; length >= 0; length -= 1) {
    const name = [...parts.slice(0, length), type.replace(/^\./, "")].join(".");
    if (messages.has(name) || enums.has(name)) return name;
  }
  return undefined;
}

class Parser {
  readonly schema: ProtoSchema = { messages: new Map(), enums: new Map() };
  private readonly tokens: RegExpExecArray[];
  private at = 0;

  constructor(private readonly text: string) {
    this.tokens = [...text.matchAll(TOKEN)].filter(([token]) => !/^\/[/*]/.test(token));
  }

  file(): void {
    let scope: string[] = [];
    while (this.at < this.tokens.length) {
      if (this.accept("syntax") || this.accept("edition")) {
        scope = [];
        this.skipStatement();
      } else if (this.accept("package")) {
        scope = [this.name()];
        this.expect(";");
      } else if (!this.definition(scope)) {
        throw this.error("a message, an enum or a package");
      }
    }
  }

  /** Reads a message, an enum or a statement that is skipped, if one is next. */
  private definition(scope: string[]): boolean {
    if (scope.length > DEPTH_MAX) throw this.error("fewer nested messages");
    if (this.accept("message")) {
      const inner = [...scope, this.name()];
      const fields = new Map<number, Field>();
      this.schema.messages.set(inner.join("."), fields);
      this.block(() => this.member(inner, fields));
    } else if (this.accept("enum")) {
      const values = new Map<number, string>();
      this.schema.enums.set([...scope, this.name()].join("."), values);
      this.block(() => {
        if (this.skipOther()) return;
        const [name, number] = this.assignment();
        if (!values.has(number)) values.set(number, name);
      });
    } else {
      return this.skipOther();
    }
    return true;
  }

  private member(scope: string[], fields: Map<number, Field>): void {
    if (this.definition(scope)) return;
    if (this.accept("oneof")) {
      this.name();
      this.block(() => this.skipOther() || this.field(scope, fields));
    } else {
      this.field(scope, fields);
    }
  }

  private field(scope: string[], fields: Map<number, Field>): void {
    const isRepeated = this.accept("repeated");
    if (!this.accept("optional")) this.accept("required");
    const type = this.name();
    if (type === "map" && this.accept("<")) {
      const key: Field = { name: "key", type: this.name(), shape: "single" };
      this.expect(",");
      const value: Field = { name: "value", type: this.name(), shape: "single" };
      this.expect(">");
      const [name, number] = this.assignment();
      // The space keeps the name from those that a schema can define.
      const entry = `${name} entry`;
      this.schema.messages.set(
        [...scope, entry].join("."),
        new Map([key, value].map((one, at) => [at + 1, one])),
      );
      fields.set(number, { name, type: entry, shape: "map" });
    } else {
      if (type === "group") throw this.error("a field: groups are not supported");
      const [name, number] = this.assignment();
      fields.set(number, { name, type, shape: isRepeated ? "repeated" : "single" });
    }
  }

  /** Reads `name = 1 [options];`. */
  private assignment(): [string, number] {
    const name = this.name();
    this.expect("=");
    const [, minus, digits] = /^(-?)(0x[\da-f]+|\d+)$/i.exec(this.peek() ?? "") ?? [];
    if (digits === undefined) throw this.error("a number");
    this.at += 1;
    if (this.peek() === "[") this.skipStatement();
    else this.expect(";");
    return [name, (minus ? -1 : 1) * Number(digits.replace(/^0(?=\d)/, "0o"))];
  }

  private block(statement: () => unknown): void {
    this.expect("{");
    while (!this.accept("}")) statement();
  }

  private skipOther(): boolean {
    if (!SKIPPED.has(this.peek() ?? "")) return this.accept(";");
    this.skipStatement();
    return true;
  }

  /** Skips to the next semicolon, or to the end of a block. */
  private skipStatement(): void {
    for (let depth = 0; ;) {
      const token = this.peek();
      if (token === undefined || (token === "}" && depth === 0)) throw this.error("“;”");
      this.at += 1;
      if (token === "{" || token === "[") depth += 1;
      if (token === "}" || token === "]") depth -= 1;
      if (depth === 0 && (token === ";" || token === "}")) return;
    }
  }

  private name(): string {
    const token = this.peek();
    if (token === undefined || !/^\.?[a-z_][\w.]*$/i.test(token)) throw this.error("a name");
    this.at += 1;
    return token;
  }

  private expect(token: string): void {
    if (!this.accept(token)) throw this.error(`“${token}”`);
  }

  private accept(token: string): boolean {
    if (this.peek() !== token) return false;
    this.at += 1;
    return true;
  }

  private peek(): string | undefined {
    return this.tokens[this.at]?.[0];
  }

  private error(expected: string): Error {
    const token = this.tokens[this.at];
    const line = this.text.slice(0, token?.index).split("\n").length;
    return new Error(`Line ${line}: expected ${expected}, and found ${token ? `“${token[0]}”` : "the end"}.`);
  }
}

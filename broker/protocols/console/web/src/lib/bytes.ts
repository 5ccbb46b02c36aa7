/** Payloads are bytes; these convert them to and from text. */

export type Bytes = Uint8Array<ArrayBuffer>;

export function fromBase64(text: string): Bytes {
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

export function toBase64(data: Bytes): string {
  return btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));
}

export function fromText(text: string): Bytes {
  return new TextEncoder().encode(text);
}

/** Bytes that are not UTF-8 become replacement characters. */
export function toText(data: Bytes): string {
  return new TextDecoder("utf-8", { ignoreBOM: true }).decode(data);
}

export function toHex(data: Bytes): string {
  return Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
}

export function fromHex(text: string): Bytes {
  const digits = text.replace(/\s/g, "");
  if (/[^0-9a-f]/i.test(digits) || digits.length % 2)
    throw new Error("Hex data must be pairs of the digits 0-9 and a-f.");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/** Lines of offset, bytes and ASCII, as `hexdump -C` prints them. */
export function hexDump(data: Bytes): string {
  const lines = [];
  for (let offset = 0; offset < data.length; offset += 16) {
    const row = data.subarray(offset, offset + 16);
    const ascii = Array.from(row, (byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : "."));
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${toHex(row).padEnd(47)}  ${ascii.join("")}`);
  }
  return lines.join("\n");
}

/** Saves the bytes as a file, with a type that no browser renders. */
export function download(name: string, ...parts: Bytes[]): void {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}

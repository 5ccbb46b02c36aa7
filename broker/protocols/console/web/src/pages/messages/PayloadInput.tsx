import { Input, Segments } from "../../components/Field";
import { type Bytes, fromHex, fromText } from "../../lib/bytes";

export interface Draft {
  encoding: "text" | "hex";
  text: string;
}

export const EMPTY_DRAFT: Draft = { encoding: "text", text: "" };

export function draftBytes({ encoding, text }: Draft): Bytes {
  return encoding === "hex" ? fromHex(text) : fromText(text);
}

/** The payload of a message or the value of a key, typed as text or in hex. */
export function PayloadInput({
  label,
  draft,
  onChange,
}: {
  label: string;
  draft: Draft;
  onChange: (draft: Draft) => void;
}) {
  return (
    <>
      <Input label={label} rows={8} value={draft.text} onChange={(text) => onChange({ ...draft, text })} />
      <Segments
        label="Encoding"
        value={draft.encoding}
        options={{ text: "Text", hex: "Hex" }}
        onChange={(encoding) => onChange({ ...draft, encoding })}
      />
    </>
  );
}

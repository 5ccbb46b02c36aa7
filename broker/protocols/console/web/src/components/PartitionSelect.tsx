import { Select } from "./Field";

interface Props {
  /** A stream without partitions has none, and gets no control. */
  count: number | undefined;
  /** An index, or `undefined` for the whole stream. */
  value: string | undefined;
  onChange: (partition: string | undefined) => void;
  hint?: string;
}

export function PartitionSelect({ count, value = "", onChange, hint }: Props) {
  if (count === undefined) return null;
  // Without a prefix, an object would list the numbers before "All".
  const options = Object.fromEntries(
    Array.from({ length: count }, (_, index) => [`~${index}`, String(index)]),
  );
  return (
    <Select<string>
      label="Partition"
      hint={hint}
      options={{ "~": "All", ...options }}
      value={`~${value}`}
      onChange={(key) => onChange(key.slice(1) || undefined)}
    />
  );
}

import { bytes, count } from "../lib/format";
import type { Int } from "../lib/json";
import type { Column } from "./Table";

export interface Traffic {
  in_msgs: Int;
  out_msgs: Int;
  in_bytes: Int;
  out_bytes: Int;
}

const traffic = (messages: Int, size: Int) => <span title={bytes(size)}>{count(messages)}</span>;

/** The messages received and sent, with their bytes as tooltips. */
export const trafficColumns: Column<Traffic>[] = [
  { title: "Messages in", kind: "number", optional: true, cell: (row) => traffic(row.in_msgs, row.in_bytes) },
  {
    title: "Messages out",
    kind: "number",
    optional: true,
    cell: (row) => traffic(row.out_msgs, row.out_bytes),
  },
];

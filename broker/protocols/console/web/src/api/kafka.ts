/** Topics and consumer groups, as the reports describe them. */

import type { Int } from "../lib/json";
import { href } from "../lib/router";
import { accountParam } from "./access";
import type { Session } from "./session";

export interface Partition {
  index: number;
  stream: string;
  leader: string | null;
  start_offset: Int;
  end_offset: Int;
  records: Int;
  bytes: Int;
}

export interface Topic {
  account: string;
  name: string;
  stream: string;
  partition_count: number;
  /** Those that a server has reported. */
  partitions: Partition[];
}

export interface Group {
  account: string;
  name: string;
  protocol: string;
  state: string;
  members: number;
  lag: Record<string, Int>;
}

/** Unknown if nothing was reported, or if one of the values is. */
export function sum(values: (Int | null)[]): number | undefined {
  if (values.length === 0 || values.includes(null)) return undefined;
  return values.reduce<number>((total, value) => total + Number(value), 0);
}

export function topicLink(session: Session, account: string, name: string): string {
  return href(["kafka", "topics", name], { account: accountParam(session, account) });
}

/** Streams and consumers, as the reports and the JetStream API describe them. */

import type { Int } from "../lib/json";
import { href } from "../lib/router";
import { accountParam } from "./access";
import type { Session } from "./session";

export interface StreamConfig {
  name: string;
  description?: string;
  subjects?: string[];
  retention?: string;
  storage?: string;
  discard?: string;
  num_replicas?: number;
  max_age?: Int;
  max_bytes?: Int;
  max_msgs?: Int;
  max_msgs_per_subject?: Int;
  duplicate_window?: Int;
  sealed?: boolean;
  deny_purge?: boolean;
  metadata?: Record<string, string | undefined>;
  mirror?: { name: string };
  [other: string]: unknown;
}

export interface ConsumerLimits {
  max_ack_pending?: Int;
  inactive_threshold?: Int;
}

/** The words of `levee status`. */
export type Condition = "working" | "at risk" | "down";

export interface Replica {
  name: string;
  current: boolean;
  offline?: boolean;
  /** Nanoseconds since the leader last heard from it. */
  active: Int;
  lag?: Int;
}

export interface Source {
  name: string;
  lag: Int;
  active: Int;
  error?: { description: string };
}

/** A number, or only a bound if the server could not read all messages. */
export interface Count {
  count: number;
  is_exact: boolean;
}

export interface Stream {
  account: string;
  name: string;
  created: string;
  config: StreamConfig;
  state: {
    messages: Int;
    bytes: Int;
    first_seq: Int;
    first_ts: string;
    last_seq: Int;
    last_ts: string;
    num_subjects?: Int;
    consumer_count: number;
  } | null;
  cluster: { leader?: string; replicas?: Replica[] } | null;
  mirror: Source | null;
  sources: Source[];
  role: "origin" | "mirror" | "standby" | "fenced";
  /** The site that a standby follows, or that a fenced stream has yielded to. */
  site: string | null;
  tier: {
    local_bytes: Int;
    remote_bytes: Int;
    objects: Int;
    last_seq: Int;
    upload_lag_bytes: Int;
    error?: string;
  } | null;
  rate: number | null;
  condition: Condition;
  problems: string[];
  /** Only a partitioned stream has these, and a list leaves out the partitions. */
  partition_count?: number;
  partitions?: Partition[];
  /** Only in a list of key-value buckets. The bound is an upper one. */
  keys?: Count;
}

export interface Partition extends Pick<
  Stream,
  "name" | "state" | "cluster" | "rate" | "condition" | "problems"
> {
  index: number;
}

export interface ConsumerConfig {
  name?: string;
  durable_name?: string;
  deliver_subject?: string;
  deliver_policy?: string;
  opt_start_seq?: Int;
  opt_start_time?: string;
  filter_subject?: string;
  filter_subjects?: string[];
  ack_policy: string;
  max_ack_pending?: Int;
  pause_until?: string;
  metadata?: Record<string, string | undefined>;
  [other: string]: unknown;
}

export interface Consumer {
  account: string;
  stream_name: string;
  name: string;
  created: string;
  config: ConsumerConfig;
  delivered: { stream_seq: Int; last_active?: string };
  ack_floor: { stream_seq: Int; last_active?: string };
  num_pending?: Int;
  num_ack_pending: Int;
  num_redelivered: Int;
  num_waiting: Int;
  paused?: boolean;
  /** Its sequences are the sums of those in the partitions. */
  spanning: boolean;
  /** Null if that is not known, such as while its stream is down. */
  lag: Int | null;
  lag_seconds: number | null;
  oldest_unacked: { seq: Int; time: string | null; partition?: number } | null;
  /** Since its leader's server started. Recent ones are listed as a problem. */
  losses?: { unread: Int; dead_letters: Int; is_recent: boolean } | null;
  /** Messages that have reached `max_deliver`, and stay in a work queue or an interest stream. */
  exhausted?: number;
  /** Those that are stored now. The bound is a lower one. */
  dead_letters?: Count | null;
  /** Where they are, if it has any and the user sees that stream. */
  dead_letter_stream?: string | null;
  /** Null if that is not known. */
  has_worker?: boolean | null;
}

export function subjectsOf({ filter_subject, filter_subjects }: ConsumerConfig): string[] {
  return filter_subjects ?? (filter_subject ? [filter_subject] : []);
}

/** The stream that stores a message: `stream` itself, or one of its partitions. */
export function storingStream(stream: string, partition: number | string | undefined): string {
  return partition === undefined ? stream : `${stream}~${partition}`;
}

/** The stream and the index in a name that has the form of a partition's. */
export function parsePartition(name: string): { stream: string; index: number } | undefined {
  const [, stream, index] = /^(.+)~(0|[1-9]\d*)$/.exec(name) ?? [];
  return stream === undefined ? undefined : { stream, index: Number(index) };
}

export function streamLink(session: Session, account: string, name: string): string {
  return href(["streams", name], { account: accountParam(session, account) });
}

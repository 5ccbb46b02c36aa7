/** The report on servers and problems. */

/** The time between the samples that a server keeps. */
export const SAMPLE_SECONDS = 10;

/** Totals since a server's start. */
export interface Counters {
  now: string;
  in_msgs: number;
  out_msgs: number;
  in_bytes: number;
  out_bytes: number;
  cpu_seconds: number | null;
  /** Cumulative, as in Prometheus. */
  commits: { count: number; buckets: [upperSeconds: number, count: number][] };
}

export interface ServerHistory {
  name: string;
  start: string;
  points: Counters[];
}

export interface ServerReport extends Counters {
  id: string;
  version: string;
  zone: string | null;
  tags: string[];
  start: string;
  connections: number;
  leaders: number;
  replicas: number;
  disk: { free: number; size: number; used: number } | null;
  cores: number | null;
  memory_bytes: number | null;
  /** The first to expire comes first. */
  certificates: { file: string; expires: string }[];
}

export interface Server {
  name: string;
  online: boolean;
  report: ServerReport | null;
}

export interface Problem {
  severity: "error" | "warning";
  kind: string;
  text: string;
  server: string | null;
  account: string | null;
  stream: string | null;
  since: string | null;
  runbook: string;
}

export interface OverviewReport {
  now: string;
  scope: "server" | "cluster";
  cluster: string | null;
  meta_leader: string | null;
  problems: Problem[];
  problems_total: number;
  stream_conditions: { working: number; at_risk: number; down: number };
  servers: Server[];
}

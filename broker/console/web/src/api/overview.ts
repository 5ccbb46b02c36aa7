/** The report on servers and problems. */

export interface ServerReport {
  id: string;
  version: string;
  zone: string | null;
  start: string;
  now: string;
  connections: number;
  leaders: number;
  replicas: number;
  disk: { free: number; size: number; used: number } | null;
  in_msgs: number;
  out_msgs: number;
  in_bytes: number;
  out_bytes: number;
  /** Cumulative, as in Prometheus. */
  commits: { count: number; buckets: [upperSeconds: number, count: number][] };
}

export interface Server {
  name: string;
  online: boolean;
  report: ServerReport | null;
}

export interface Problem {
  severity: "error" | "warning";
  text: string;
  account: string | null;
  stream: string | null;
}

export interface OverviewReport {
  scope: "server" | "cluster";
  cluster: string | null;
  meta_leader: string | null;
  problems: Problem[];
  problems_total: number;
  servers: Server[];
}

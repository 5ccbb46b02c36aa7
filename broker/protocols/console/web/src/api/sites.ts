/** The links and replicated streams of this site, from `$JS.API.LEVEE.SITE.STATUS`. */

import type { Int } from "../lib/json";
import { jetstream } from "./client";

export interface Link {
  site: string;
  connected: boolean;
  connections: number;
  rtt: Int;
  send_rate: number;
  receive_rate: number;
  error?: string;
}

export interface Lag {
  site: string;
  stream: string;
  connected: boolean;
  messages: Int;
  bytes: Int;
  time: Int;
  /** Without a contact, the lag is unknown. */
  last_contact?: Int;
  error?: string;
}

export interface Replication {
  stream: string;
  role: "origin" | "standby" | "fenced" | "mirror";
  site?: string;
  epoch: Int;
  sync_site?: string;
  seeding: boolean;
  origins: Lag[];
  standbys: Lag[];
  error?: string;
}

interface SiteStatus {
  site: string;
  links: Link[];
  total: number;
  streams: Replication[];
}

/** The status pages through all streams, replicated or not, so it takes every page to find those with problems. */
export async function loadStatus(signal: AbortSignal): Promise<SiteStatus> {
  const page = (offset: number) => jetstream<SiteStatus>("LEVEE.SITE.STATUS", { offset }, signal);
  const status = await page(0);
  while (status.links.length > 0 && status.streams.length < status.total) {
    const { streams } = await page(status.streams.length);
    if (streams.length === 0) break;
    status.streams.push(...streams);
  }
  return status;
}

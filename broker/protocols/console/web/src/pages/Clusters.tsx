/** The other clusters of a super-cluster, as each server sees them. */

import { Search } from "../components/Field";
import { Badge, Page } from "../components/Page";
import { PagedList } from "../components/PagedList";
import { ServerLink } from "../components/ServerLink";
import { Empty } from "../components/States";
import type { Column } from "../components/Table";
import { Clipped, Text } from "../components/Text";
import { type Traffic, trafficColumns } from "../components/trafficColumns";
import { bytes, count, NONE, seconds } from "../lib/format";
import type { Int } from "../lib/json";

interface Cluster extends Traffic {
  name: string;
  server: string;
  configured: boolean;
  outbound: { name: string; address: string; rtt_seconds: number | null; pending_bytes: Int } | null;
  /** Why there is no outbound connection. */
  failure: string | null;
  inbound_connections: number;
}

const COLUMNS: Column<Cluster>[] = [
  {
    title: "Cluster",
    cell: ({ name, configured }) => (
      <>
        <b>
          <Clipped value={name} />
        </b>
        {!configured && <small>discovered</small>}
      </>
    ),
  },
  { title: "Server", cell: ({ server }) => <ServerLink name={server} /> },
  {
    title: "Status",
    cell: ({ outbound }) => <Badge tone={outbound ? "good" : "bad"}>{outbound ? "Connected" : "Down"}</Badge>,
  },
  {
    title: "Outbound connection",
    kind: "fill",
    cell: ({ outbound, failure }) =>
      outbound ? (
        <>
          <Clipped value={outbound.name} />
          <small>
            <Clipped value={outbound.address} />
          </small>
        </>
      ) : (
        <div class="wrapped">
          <Text value={failure ?? NONE} />
        </div>
      ),
  },
  {
    title: "RTT",
    kind: "number",
    optional: true,
    cell: ({ outbound }) => seconds(outbound?.rtt_seconds ?? undefined),
  },
  {
    title: "Pending",
    kind: "number",
    optional: true,
    cell: ({ outbound }) => bytes(outbound?.pending_bytes),
  },
  { title: "Inbound", kind: "number", optional: true, cell: (cluster) => count(cluster.inbound_connections) },
  ...trafficColumns,
];

export function Clusters() {
  return (
    <Page title="Super-cluster">
      <div class="card">
        <header>
          <Search label="Search clusters and servers" />
        </header>
        <PagedList
          label="Other clusters"
          route="clusters"
          columns={COLUMNS}
          rowKey={({ name, server }) => JSON.stringify([name, server])}
          empty={
            <Empty title="No other cluster is known">
              A super-cluster joins clusters into one subject space. Configure it in <code>gateway</code>.
            </Empty>
          }
        />
      </div>
    </Page>
  );
}

/** The open leaf links of all servers. */

import { useSession } from "../api/session";
import { accountColumn } from "../components/accountColumn";
import { Search } from "../components/Field";
import { Badge, Page } from "../components/Page";
import { PagedList } from "../components/PagedList";
import { ServerLink } from "../components/ServerLink";
import { Empty } from "../components/States";
import type { Column } from "../components/Table";
import { Clipped } from "../components/Text";
import { type Traffic, trafficColumns } from "../components/trafficColumns";
import { address, count, roundTrip } from "../lib/format";
import type { Int } from "../lib/json";

interface Link extends Traffic {
  id: Int;
  name: string;
  server: string;
  account: string;
  ip: string;
  port: number;
  /** Whether this end is the leaf. */
  is_spoke: boolean;
  rtt?: string;
  subscriptions: number;
}

export function Leaves() {
  const columns: Column<Link>[] = [
    {
      title: "Remote server",
      kind: "fill",
      cell: ({ name, ip, port }) => (
        <>
          <b>
            <Clipped value={name} />
          </b>
          <small>
            <Clipped value={address(ip, port)} />
          </small>
        </>
      ),
    },
    { title: "Its role", cell: ({ is_spoke }) => <Badge>{is_spoke ? "Hub" : "Leaf"}</Badge> },
    { title: "Server", cell: ({ server }) => <ServerLink name={server} /> },
    ...accountColumn<Link>(useSession()),
    { title: "RTT", kind: "number", cell: ({ rtt }) => roundTrip(rtt) },
    {
      title: "Subscriptions",
      kind: "number",
      optional: true,
      cell: ({ subscriptions }) => count(subscriptions),
    },
    ...trafficColumns,
  ];
  return (
    <Page title="Leaf links">
      <div class="card">
        <header>
          <Search label="Search links" />
        </header>
        <PagedList
          label="Leaf links"
          route="leaves"
          columns={columns}
          rowKey={({ server, id }) => `${server} ${id}`}
          empty={
            <Empty title="No leaf links are open">
              A leaf link connects another server or cluster to an account. Configure it in{" "}
              <code>leafnodes</code>.
            </Empty>
          }
        />
      </div>
    </Page>
  );
}

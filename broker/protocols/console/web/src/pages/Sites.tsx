/** The links to other sites, and the streams that are replicated over them. */

import { grantedAccount, isInSystemAccount } from "../api/access";
import { useSession } from "../api/session";
import { type Lag, type Link, loadStatus, type Replication } from "../api/sites";
import { Search } from "../components/Field";
import { InOtherAccounts } from "../components/InOtherAccounts";
import { Badge, Card, Page, type Tone } from "../components/Page";
import { Empty, Loaded } from "../components/States";
import { type Column, PAGE_ROWS, Pager, Table, useOffset } from "../components/Table";
import { Clipped, Text } from "../components/Text";
import { bytes, count, nanos, NONE } from "../lib/format";
import { useQuery } from "../lib/query";
import { href, useRoute } from "../lib/router";

const POLL_MS = 4_000;

/** A stream and one of its counterparts in other sites. */
interface Pair {
  stream: Replication;
  lag?: Lag;
  direction?: "from" | "to";
}

const ROLES: Record<Replication["role"], [string, Tone]> = {
  origin: ["Origin", "info"],
  standby: ["Standby", "neutral"],
  mirror: ["Mirror", "neutral"],
  fenced: ["Fenced", "warn"],
};

const LINK_COLUMNS: Column<Link>[] = [
  {
    title: "Site",
    cell: ({ site }) => (
      <b>
        <Clipped value={site} />
      </b>
    ),
  },
  {
    title: "Status",
    cell: ({ connected }) => <Badge tone={connected ? "good" : "bad"}>{connected ? "Up" : "Down"}</Badge>,
  },
  {
    title: "Error",
    kind: "fill",
    cell: ({ error }) => (
      <div class="wrapped">
        <Text value={error ?? NONE} />
      </div>
    ),
  },
  { title: "Round trip", kind: "number", cell: ({ connected, rtt }) => (connected ? nanos(rtt) : NONE) },
  { title: "Connections", kind: "number", optional: true, cell: ({ connections }) => count(connections) },
  { title: "Sending", kind: "number", optional: true, cell: ({ send_rate }) => `${bytes(send_rate)}/s` },
  {
    title: "Receiving",
    kind: "number",
    optional: true,
    cell: ({ receive_rate }) => `${bytes(receive_rate)}/s`,
  },
];

const known = ({ lag }: Pair) => (lag?.last_contact === undefined ? undefined : lag);

const PAIR_COLUMNS: Column<Pair>[] = [
  {
    title: "Stream",
    cell: ({ stream }) => <Clipped value={stream.stream} href={href(["streams", stream.stream])} />,
  },
  { title: "Role", cell: ({ stream: { role } }) => <Badge tone={ROLES[role][1]}>{ROLES[role][0]}</Badge> },
  {
    title: "Site",
    optional: true,
    cell: ({ stream, lag, direction }) => (
      <Clipped value={lag && direction ? `${direction} ${lag.site}` : (stream.site ?? NONE)} />
    ),
  },
  { title: "Status", kind: "fill", cell: (pair) => <PairStatus pair={pair} /> },
  { title: "Epoch", kind: "number", optional: true, cell: ({ stream }) => count(stream.epoch) },
  { title: "Lag", kind: "number", cell: (pair) => count(known(pair)?.messages) },
  { title: "Lag in bytes", kind: "number", optional: true, cell: (pair) => bytes(known(pair)?.bytes) },
  { title: "Lag in time", kind: "number", optional: true, cell: (pair) => nanos(known(pair)?.time) },
];

export function Sites() {
  if (!isInSystemAccount(useSession())) return <SitesOfAccount />;
  return (
    <Page title="Sites">
      <InOtherAccounts what="Replicated streams">
        <code>levee site status --all-accounts</code> shows them all, with their links.
      </InOtherAccounts>
    </Page>
  );
}

function SitesOfAccount() {
  const account = grantedAccount(useSession());
  const query = useQuery([], loadStatus, { everyMs: POLL_MS });
  const search = useRoute().params.q?.toLowerCase() ?? "";
  const offset = useOffset();
  const site = query.data?.site;
  return (
    <Page
      title="Sites"
      badges={
        site && (
          <Badge>
            <Text value={`This site: ${site}`} />
          </Badge>
        )
      }
    >
      <Loaded query={query}>
        {({ links, streams }) => {
          const pairs = streams
            .filter(({ stream }) => stream.toLowerCase().includes(search))
            .flatMap(pairsOf);
          pairs.sort((a, b) => Number(isTroubled(b)) - Number(isTroubled(a)));
          if (links.length === 0 && pairs.length === 0 && !search) {
            return (
              <div class="card">
                <Empty
                  title={
                    account ? `No links to other sites in account ${account}` : "No links to other sites"
                  }
                >
                  A link replicates streams to another cluster, for failover. Try it with{" "}
                  <code>levee dev --sites 2</code>.
                </Empty>
              </div>
            );
          }
          return (
            <>
              <Card title="Links">
                <Table
                  label="Links"
                  columns={LINK_COLUMNS}
                  rows={links.toSorted((a, b) => Number(a.connected) - Number(b.connected))}
                  rowKey={({ site }) => site}
                />
              </Card>
              <Card title="Replicated streams" actions={<Search label="Search streams" />}>
                {pairs.length > 0 ? (
                  <Table
                    label="Replicated streams"
                    columns={PAIR_COLUMNS}
                    rows={pairs.slice(offset, offset + PAGE_ROWS)}
                    rowKey={({ stream, lag, direction }) =>
                      [stream.stream, direction, lag?.site, lag?.stream].join(" ")
                    }
                  />
                ) : (
                  <Empty title={search ? "No matching streams" : "No replicated streams"}>
                    <code>levee site protect</code> gives streams a standby.
                  </Empty>
                )}
                <Pager total={pairs.length} />
              </Card>
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}

function pairsOf(stream: Replication): Pair[] {
  const pairs = [
    ...stream.origins.map((lag): Pair => ({ stream, lag, direction: "from" })),
    ...stream.standbys.map((lag): Pair => ({ stream, lag, direction: "to" })),
  ];
  return pairs.length === 0 && (stream.site ?? stream.sync_site) ? [{ stream }] : pairs;
}

function isTroubled({ stream, lag }: Pair): boolean {
  return !lag?.connected || !!(lag.error ?? stream.error);
}

function PairStatus({ pair }: { pair: Pair }) {
  const { stream, lag } = pair;
  const error = lag?.error ?? stream.error;
  const state = stream.seeding
    ? "Seeding"
    : lag && stream.sync_site === lag.site
      ? "Zero-loss"
      : "Replicating";
  return (
    <div class="wrapped">
      {isTroubled(pair) ? (
        <Badge tone="bad">{lag?.connected ? "Stopped" : "Disconnected"}</Badge>
      ) : (
        <Badge tone="good">{state}</Badge>
      )}{" "}
      {error && <Text value={error} />}
    </div>
  );
}

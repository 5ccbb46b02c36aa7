/** The accounts, with what they use of their limits. */

import { useSession } from "../api/session";
import { Search } from "../components/Field";
import { Badge, Page } from "../components/Page";
import { PagedList } from "../components/PagedList";
import { Empty } from "../components/States";
import type { Column } from "../components/Table";
import { Clipped } from "../components/Text";
import { bytes, count, NONE } from "../lib/format";
import type { Int } from "../lib/json";
import { href } from "../lib/router";
import { Users } from "./Users";

/** A negative limit is none. */
type Limits = Record<"max_streams" | "max_storage" | "max_memory", Int>;

interface Account {
  name: string;
  label: string | null;
  system: boolean;
  connections: number;
  leaf_links: number;
  subscriptions: number;
  in_msgs: Int;
  out_msgs: Int;
  streams: number;
  consumers: Int;
  file_bytes: Int;
  memory_bytes: Int;
  limits: Limits | null;
  /** By replica count. */
  tiers: Record<string, Limits>;
}

const COLUMNS: Column<Account>[] = [
  {
    title: "Account",
    kind: "fill",
    cell: ({ name, label, system }) => (
      <>
        <span class="inline">
          <Clipped value={label ?? name} href={href(["accounts", name])} />
          {system && <Badge tone="info">System</Badge>}
        </span>
        {label !== null && (
          <small>
            <Clipped value={name} />
          </small>
        )}
      </>
    ),
  },
  { title: "Clients", kind: "number", cell: ({ connections }) => count(connections) },
  { title: "Leaf links", kind: "number", optional: true, cell: ({ leaf_links }) => count(leaf_links) },
  {
    title: "Subscriptions",
    kind: "number",
    optional: true,
    cell: ({ subscriptions }) => count(subscriptions),
  },
  { title: "Published", kind: "number", optional: true, cell: ({ in_msgs }) => count(in_msgs) },
  { title: "Received", kind: "number", optional: true, cell: ({ out_msgs }) => count(out_msgs) },
  {
    title: "Streams",
    kind: "number",
    cell: (account) => usage(account, account.streams, "max_streams", count),
  },
  {
    title: "Consumers",
    kind: "number",
    optional: true,
    cell: ({ limits, consumers }) => (limits ? count(consumers) : NONE),
  },
  {
    title: "In files",
    kind: "number",
    cell: (account) => usage(account, account.file_bytes, "max_storage", bytes),
  },
  {
    title: "In memory",
    kind: "number",
    optional: true,
    cell: (account) => usage(account, account.memory_bytes, "max_memory", bytes),
  },
];

function usage({ limits, tiers }: Account, used: Int, key: keyof Limits, format: (value: Int) => string) {
  if (!limits) return <span title="The account has no JetStream.">{NONE}</span>;
  const byTier = Object.entries(tiers).map(
    ([replicas, tier]) => `R${replicas}: ${tier[key] < 0 ? "unlimited" : format(tier[key])}`,
  );
  if (byTier.length > 0)
    return <span title={`Limits of each replica: ${byTier.join(", ")}`}>{format(used)}</span>;
  return (
    <>
      {format(used)}
      {limits[key] >= 0 && <span class="muted"> of {format(limits[key])}</span>}
    </>
  );
}

export function Accounts({ path: [account] }: { path: string[] }) {
  return account === undefined ? <AccountList /> : <Users account={account} />;
}

function AccountList() {
  const isAnonymous = useSession().access === "anonymous";
  return (
    <Page title="Accounts">
      <div class="card">
        <header>
          <Search label="Search accounts" />
          <div class="actions">
            <small>
              Sizes count every replica.
              {isAnonymous && " The figures are of this server’s clients and streams."}
            </small>
          </div>
        </header>
        <PagedList
          label="Accounts"
          route="accounts"
          columns={COLUMNS}
          rowKey={({ name }) => name}
          empty={<Empty title="No accounts" />}
        />
      </div>
    </Page>
  );
}

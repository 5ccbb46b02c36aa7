/** What is stored outside the servers: backups, and the tier of old messages. */

import { get, jetstream } from "../api/client";
import { useSession } from "../api/session";
import { type Stream, streamLink } from "../api/streams";
import { accountColumn } from "../components/accountColumn";
import { Search } from "../components/Field";
import { Badge, Card, Page, type Tone } from "../components/Page";
import { PagedList } from "../components/PagedList";
import { ServerLink } from "../components/ServerLink";
import { Empty, Loaded, Notice } from "../components/States";
import { type Column, Table } from "../components/Table";
import { Clipped, Text, Time } from "../components/Text";
import { ago, bytes, count, nanos, NONE } from "../lib/format";
import type { Int } from "../lib/json";
import { useQuery } from "../lib/query";

const POLL_MS = 5_000;

interface Backup {
  now: string;
  last: string | null;
}

interface TierServer {
  name: string;
  url: string;
  access: string;
  problem?: string;
}

interface TierStatus {
  servers: TierServer[];
  others: { name: string; idle: Int }[];
}

export function Storage() {
  return (
    <Page title="Storage">
      <Card title="Backups">
        <Loaded query={useQuery([], (signal) => get<Backup>("backup", {}, signal), { everyMs: POLL_MS })}>
          {(backup) => <Backups backup={backup} />}
        </Loaded>
      </Card>
      <Card title="Tier">
        {useSession().operator ? (
          <Tier />
        ) : (
          <Empty title="Not permitted">
            The servers’ access to the object store needs a user of the system account.
          </Empty>
        )}
      </Card>
      <TieredStreams />
    </Page>
  );
}

function Backups({ backup: { now, last } }: { backup: Backup }) {
  if (last === null)
    return (
      <Empty title="No backup of all accounts has been made">
        Make one with <code>levee backup create --to URL</code>.
      </Empty>
    );
  const age = (Date.parse(now) - Date.parse(last)) / 1000;
  return (
    <div class="card-body">
      <span class="inline">
        <b>{ago(age)}</b>
        <span class="muted">
          at <Time value={last} />
        </span>
      </span>
      <small>
        This is when the last complete backup of all accounts ended or, if none has completed, when the first
        attempt began. <code>levee backup list</code> shows each backup and whether it is complete.
      </small>
    </div>
  );
}

const ACCESS: Partial<Record<string, [Tone, string]>> = {
  owner: ["good", "Owner"],
  shared: ["warn", "Shared"],
  superseded: ["bad", "Superseded"],
  wrong_store: ["bad", "Wrong store"],
  not_configured: ["neutral", "Not configured"],
};

const SERVER_COLUMNS: Column<TierServer>[] = [
  { title: "Server", cell: ({ name }) => <ServerLink name={name} /> },
  {
    title: "Access",
    cell: ({ access }) => {
      const [tone, title] = ACCESS[access] ?? ["warn", "Unknown"];
      return <Badge tone={tone}>{title}</Badge>;
    },
  },
  { title: "Object store", optional: true, cell: ({ url }) => <Clipped mono value={url || NONE} /> },
  {
    title: "Problem",
    kind: "fill",
    cell: ({ problem }) => (
      <div class="wrapped">
        <Text value={problem ?? NONE} />
      </div>
    ),
  },
];

function Tier() {
  const query = useQuery([], (signal) => jetstream<TierStatus>("LEVEE.TIER.STATUS", undefined, signal), {
    everyMs: POLL_MS,
  });
  return (
    <Loaded query={query}>
      {({ servers, others }) =>
        servers.every(({ access }) => access === "not_configured") ? (
          <Empty title="No server has an object store">
            Give them one with <code>{"levee { tiering { url: … } }"}</code> in the configuration.
          </Empty>
        ) : (
          <>
            {others.map(({ name, idle }) => (
              <Notice key={name} tone="warn">
                {`The server ${name} is not connected to this cluster, and used its objects ${nanos(idle)} ago.`}
              </Notice>
            ))}
            <Table label="Tier" columns={SERVER_COLUMNS} rows={servers} rowKey={({ name }) => name} />
          </>
        )
      }
    </Loaded>
  );
}

function TieredStreams() {
  const session = useSession();
  const columns: Column<Stream>[] = [
    {
      title: "Name",
      sort: "name",
      cell: ({ account, name }) => <Clipped value={name} href={streamLink(session, account, name)} />,
    },
    ...accountColumn<Stream>(session),
    { title: "Error", kind: "fill", cell: ({ tier }) => <Clipped value={tier?.error ?? NONE} /> },
    { title: "On disk", kind: "number", cell: ({ tier }) => bytes(tier?.local_bytes) },
    { title: "In the object store", kind: "number", cell: ({ tier }) => bytes(tier?.remote_bytes) },
    { title: "Objects", kind: "number", optional: true, cell: ({ tier }) => count(tier?.objects) },
    { title: "To upload", kind: "number", optional: true, cell: ({ tier }) => bytes(tier?.upload_lag_bytes) },
  ];
  return (
    <Card title="Tiered streams" actions={<Search label="Search names and subjects" />}>
      <PagedList
        label="Tiered streams"
        route="streams"
        params={{ kind: "tiered" }}
        columns={columns}
        rowKey={({ account, name }) => `${account} ${name}`}
        empty={
          <Empty title="No tiered streams">
            A stream with the option <code>local_retention</code> moves old messages to the object store.
          </Empty>
        }
      />
    </Card>
  );
}

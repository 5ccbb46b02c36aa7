/** Client connections, by default the slow ones first, and the subscriptions of one. */

import { post } from "../api/client";
import { useSession } from "../api/session";
import { accountColumn } from "../components/accountColumn";
import { Action } from "../components/Action";
import { FormDialog } from "../components/Dialog";
import { Search } from "../components/Field";
import { Badge, Card, Page } from "../components/Page";
import { PagedList } from "../components/PagedList";
import { ServerLink } from "../components/ServerLink";
import { Empty } from "../components/States";
import type { Column } from "../components/Table";
import { Clipped, Text, Time } from "../components/Text";
import { address, bytes, count, NONE, rate, roundTrip } from "../lib/format";
import type { Int } from "../lib/json";
import { href, hrefWith, useRoute } from "../lib/router";

export interface Client {
  server: string;
  server_id: string;
  cid: Int;
  slow: boolean;
  type: string;
  name?: string;
  mqtt_client?: string;
  lang?: string;
  version?: string;
  ip?: string;
  port?: number;
  account?: string;
  authorized_user?: string;
  rtt?: string;
  start: string;
  pending_bytes: Int;
  subscriptions: number;
  in_msgs: Int;
  out_msgs: Int;
  /** Messages a second. They are missing until the server has two samples. */
  in_rate?: number | null;
  out_rate?: number | null;
}

interface Subscription {
  subject: string;
  queue: string;
  sid: string;
  msgs: Int;
}

const nameOf = ({ name, mqtt_client, cid }: Client) => mqtt_client ?? name ?? `client ${cid}`;
const addressOf = ({ ip, port }: Client) => address(ip, port);
const linkOf = (client: Client) =>
  href(["clients", client.server_id, String(client.cid)], { name: nameOf(client) });

const traffic = (perSecond: number | null | undefined, total: Int) => (
  <>
    <div>{rate(perSecond ?? undefined)}</div>
    <small>{count(total)} in all</small>
  </>
);

export const keyOf = ({ server_id, cid }: Client) => `${server_id} ${cid}`;

export const CLIENT: Column<Client> = {
  title: "Client",
  kind: "fill",
  cell: (client) => (
    <>
      <span class="inline">
        <Clipped value={nameOf(client)} href={linkOf(client)} />
        {client.type === "mqtt" && <Badge>MQTT</Badge>}
        {client.slow && (
          <Badge tone="warn" title="It reads more slowly than the server sends.">
            Slow
          </Badge>
        )}
      </span>
      <small>
        <Clipped value={[addressOf(client), client.lang, client.version].filter(Boolean).join(" ")} />
      </small>
    </>
  ),
};
export const SERVER: Column<Client> = {
  title: "Server",
  optional: true,
  cell: ({ server }) => <ServerLink name={server} />,
};
export const USER: Column<Client> = {
  title: "User",
  optional: true,
  cell: ({ authorized_user }) => <Clipped value={authorized_user ?? NONE} />,
};
export const CONNECTED: Column<Client> = {
  title: "Connected",
  kind: "number",
  optional: true,
  cell: ({ start }) => <Time relative value={start} />,
};

export function Clients({ path: [server_id, cid] }: { path: string[] }) {
  return server_id === undefined || cid === undefined ? (
    <ClientList />
  ) : (
    <Subscriptions server_id={server_id} cid={cid} />
  );
}

function ClientList() {
  const { user } = useRoute().params;
  return (
    <Page title="Clients">
      <div class="card">
        <header>
          <Search label="Search names, users and addresses" />
        </header>
        {user !== undefined && (
          <header>
            <span>
              Only those of the user{" "}
              <b>
                <Text value={user} />
              </b>
              .
            </span>
            <a href={hrefWith({ user: undefined, user_account: undefined, offset: undefined })}>Show all</a>
          </header>
        )}
        <ClientTable />
      </div>
    </Page>
  );
}

/** The clients of all servers, or of one. */
export function ClientTable({ server }: { server?: string }) {
  const session = useSession();
  const { user, user_account } = useRoute().params;
  const refusal = !session.may_disconnect && "This needs a user of the system account.";
  const columns: Column<Client>[] = [
    { ...CLIENT, sort: "name" },
    ...(server === undefined ? [SERVER] : []),
    ...accountColumn<Client>(session),
    USER,
    { title: "Pending", kind: "number", sort: "-pending", cell: ({ pending_bytes }) => bytes(pending_bytes) },
    {
      title: "RTT",
      kind: "number",
      optional: true,
      cell: ({ rtt }) => roundTrip(rtt),
    },
    {
      title: "Subscriptions",
      kind: "number",
      sort: "-subscriptions",
      optional: true,
      cell: ({ subscriptions }) => count(subscriptions),
    },
    {
      title: "Published",
      kind: "number",
      sort: "-published",
      cell: ({ in_rate, in_msgs }) => traffic(in_rate, in_msgs),
    },
    {
      title: "Received",
      kind: "number",
      sort: "-received",
      cell: ({ out_rate, out_msgs }) => traffic(out_rate, out_msgs),
    },
    CONNECTED,
    {
      title: "Actions",
      kind: "actions",
      cell: (client) => (
        <Action
          kind="small"
          label={`Disconnect ${nameOf(client)}`}
          refusal={refusal}
          dialog={<DisconnectDialog client={client} />}
        >
          Disconnect
        </Action>
      ),
    },
  ];
  return (
    <PagedList
      label="Clients"
      route="clients"
      params={{ server, user, account: user_account }}
      defaultSort="-pending"
      columns={columns}
      rowKey={keyOf}
      empty={<Empty title="No clients are connected" />}
    />
  );
}

const SUBSCRIPTION_COLUMNS: Column<Subscription>[] = [
  { title: "Subject", kind: "fill", cell: ({ subject }) => <Clipped mono value={subject} /> },
  { title: "Queue group", cell: ({ queue }) => <Clipped mono value={queue || NONE} /> },
  { title: "Received", kind: "number", cell: ({ msgs }) => count(msgs) },
];

function Subscriptions(connection: { server_id: string; cid: string }) {
  const { name = `client ${connection.cid}` } = useRoute().params;
  return (
    <Page title={name} parent={{ title: "Clients", href: href(["clients"]) }}>
      <Card title="Subscriptions" actions={<Search label="Search subjects and groups" />}>
        <PagedList
          label="Subscriptions"
          route="subscriptions"
          params={connection}
          columns={SUBSCRIPTION_COLUMNS}
          rowKey={({ sid }) => sid}
          empty={<Empty title="The client has no subscriptions" />}
        />
      </Card>
    </Page>
  );
}

function DisconnectDialog({ client }: { client: Client }) {
  const name = nameOf(client);
  const disconnect = async () => {
    await post("disconnect", { server_id: client.server_id, cid: client.cid });
    return `Disconnected ${name}.`;
  };
  return (
    <FormDialog title={`Disconnect ${name}`} submit="Disconnect" confirm={name} action={disconnect}>
      <p>
        This closes the connection from <code>{addressOf(client)}</code> to{" "}
        <b>
          <Text value={client.server} />
        </b>
        , and drops the data that waits for it. Most clients reconnect by themselves.
      </p>
    </FormDialog>
  );
}

/** The users of an account, with their permissions. */

import { get, type List } from "../api/client";
import { useSession } from "../api/session";
import { Search } from "../components/Field";
import { Badge, Card, Page } from "../components/Page";
import { Empty, Loaded, Notice } from "../components/States";
import { type Column, PAGE_ROWS, Pager, Table, useOffset } from "../components/Table";
import { Clipped, Text } from "../components/Text";
import { useQuery } from "../lib/query";
import { href, useRoute } from "../lib/router";

interface Subjects {
  allow: string[];
  deny: string[];
}

interface User {
  name: string | null;
  credential: keyof typeof CREDENTIALS;
  is_default: boolean;
  connection_types: string[] | null;
  permissions: { publish: Subjects; subscribe: Subjects; responses: boolean } | null;
}

interface Report extends List<User> {
  only_own: boolean;
  issuer: keyof typeof ISSUERS | null;
}

const POLL_MS = 5_000;

const CREDENTIALS = {
  password: "Password",
  hashed_password: "Hashed password",
  nkey: "NKey",
  token: "Token",
  jwt: "JWT",
  none: "No secret",
};

const ISSUERS = {
  operator: "In operator mode, each user has a JWT, which a server sees only when that user connects.",
  auth_callout: "An auth callout service decides on further users, and on their permissions.",
};

const columns = (account: string): Column<User>[] => [
  {
    title: "User",
    cell: ({ name, credential, is_default, connection_types }) => (
      <>
        <span class="inline">
          <b>
            <Clipped value={name ?? "Any client"} />
          </b>
          {is_default && name !== null && (
            <Badge tone="info" title="Clients without credentials get this user.">
              Default
            </Badge>
          )}
        </span>
        <div class="muted">{CREDENTIALS[credential]}</div>
        {connection_types && <div class="muted wrapped">Only {connection_types.join(", ")}</div>}
      </>
    ),
  },
  {
    title: "May publish to",
    kind: "fill",
    cell: ({ permissions }) => <Allowed subjects={permissions?.publish} responses={permissions?.responses} />,
  },
  {
    title: "May subscribe to",
    kind: "fill",
    cell: ({ permissions }) => <Allowed subjects={permissions?.subscribe} />,
  },
  {
    title: "Links",
    kind: "actions",
    optional: true,
    cell: ({ name }) =>
      name !== null && <a href={href(["clients"], { user: name, user_account: account })}>Clients</a>,
  },
];

export function Users({ account }: { account: string }) {
  const { access, login, notice } = useSession();
  return (
    <Page title={account} parent={{ title: "Accounts", href: href(["accounts"]) }}>
      {access === "anonymous" ? (
        <div class="card">
          <Empty title="Not permitted">{login ? "Log in to see the users." : notice}</Empty>
        </div>
      ) : (
        <UserList account={account} />
      )}
    </Page>
  );
}

function UserList({ account }: { account: string }) {
  const { server } = useSession();
  const { q: search } = useRoute().params;
  const offset = useOffset();
  const load = (signal: AbortSignal) =>
    get<Report>("users", { account, search, offset, limit: PAGE_ROWS }, signal);
  const query = useQuery([account, search, offset], load, { everyMs: POLL_MS, group: account });
  return (
    <>
      <Card title="Users" actions={<Search label="Search users" />}>
        <Loaded query={query}>
          {({ total, items, only_own, issuer }) => (
            <>
              {only_own ? (
                <Notice tone="info">You see only your own user. The system account sees all.</Notice>
              ) : (
                issuer && <Notice tone="info">{ISSUERS[issuer]}</Notice>
              )}
              {total > 0 ? (
                <div class="users">
                  <Table
                    label="Users"
                    columns={columns(account)}
                    rows={items}
                    rowKey={({ name }) => name ?? ""}
                  />
                </div>
              ) : (
                <Empty title={search ? `Nothing matches “${search}”` : "No configured users"} />
              )}
              <Pager total={total} />
            </>
          )}
        </Loaded>
      </Card>
      {query.data && (
        <small>
          This list is from the configuration of <Text value={server} />.
        </small>
      )}
    </>
  );
}

function Allowed({ subjects, responses = false }: { subjects: Subjects | undefined; responses?: boolean }) {
  const { allow = [], deny = [] } = subjects ?? {};
  const lines = (subjects: string[]) =>
    subjects.map((subject, at) => (
      <div key={at} class="mono">
        <Text value={subject} />
      </div>
    ));
  return (
    <div class="wrapped">
      {allow.length === 0 && !responses && <div>Every subject</div>}
      {lines(allow)}
      {deny.length > 0 && (
        <div class="denied">
          <div>except</div>
          <div>{lines(deny)}</div>
        </div>
      )}
      {responses && <div>Responses to requests</div>}
    </div>
  );
}

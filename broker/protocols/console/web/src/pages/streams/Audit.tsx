/** Who changed a stream, or removed something from it. */

import { readRefusal } from "../../api/access";
import { jetstream } from "../../api/client";
import { useSession } from "../../api/session";
import type { Stream } from "../../api/streams";
import { Card } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { type Column, Table } from "../../components/Table";
import { Clipped, Text, Time } from "../../components/Text";
import { count, NONE } from "../../lib/format";
import type { Int } from "../../lib/json";
import { useQuery } from "../../lib/query";

const POLL_MS = 5_000;
const RECORDS_MAX = 20;

interface AuditRecord {
  id: string;
  time: string;
  user: string;
  address: string;
  protocol: string;
  client: string;
  action: string;
  name?: string;
  messages?: Int;
  detail?: string;
}

interface AuditPage {
  records: AuditRecord[];
  has_more: boolean;
}

const COLUMNS: Column<AuditRecord>[] = [
  { title: "Time", cell: ({ time }) => <Time value={time} /> },
  { title: "User", cell: ({ user }) => <Clipped value={user || NONE} /> },
  {
    title: "From",
    optional: true,
    cell: ({ address, client, protocol }) => (
      <Text value={address ? `${address} (${protocol})` : client || protocol} />
    ),
  },
  { title: "Action", cell: ({ action }) => <Text value={action} /> },
  {
    title: "What changed",
    kind: "fill",
    cell: ({ name, detail }) => <Clipped value={[name, detail].filter(Boolean).join(": ") || NONE} />,
  },
  { title: "Removed", kind: "number", cell: ({ messages }) => count(messages) },
];

/** Records name users and subjects, so only a user of the account gets them. */
export function Audit({ stream: { name, account } }: { stream: Stream }) {
  const refusal = readRefusal(useSession(), account);
  const load = async (signal: AbortSignal) =>
    refusal ? null : await jetstream<AuditPage>(`LEVEE.AUDIT.${name}`, { limit: RECORDS_MAX }, signal);
  const query = useQuery([name, account, refusal], load, { everyMs: POLL_MS });
  if (refusal) return null;
  const more = query.data?.has_more && (
    <small>
      <code>levee audit</code> lists older records
    </small>
  );
  return (
    <Card title="Audit log" actions={more}>
      <Loaded query={query}>
        {(page) =>
          page?.records.length ? (
            <Table label="Audit log" columns={COLUMNS} rows={page.records} rowKey={({ id }) => id} />
          ) : (
            <Empty title="No change is recorded" />
          )
        }
      </Loaded>
    </Card>
  );
}

/** The list of open transactions, and the notice of a stream whose readers wait for one. */

import { get, type List } from "../../api/client";
import { useSession } from "../../api/session";
import { storingStream, streamLink } from "../../api/streams";
import { accountColumn } from "../../components/accountColumn";
import { Badge } from "../../components/Page";
import { PagedList } from "../../components/PagedList";
import { Empty, Notice } from "../../components/States";
import type { Column } from "../../components/Table";
import { Clipped, Text } from "../../components/Text";
import { count, plural, seconds } from "../../lib/format";
import { type Int, toJson } from "../../lib/json";
import { useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";

interface Place {
  stream: string;
  partition: number | null;
  first_seq: Int;
  messages: Int;
  /** Whether this is the transaction at which readers stop. */
  is_blocking: boolean;
}

interface Transaction {
  account: string;
  name: string;
  id: { producer: Int; epoch: number; number: Int };
  age_seconds: number;
  is_aborted: boolean;
  places: Place[];
}

/** Of one transaction's places, and of the transactions in a notice. */
const SHOWN_MAX = 3;
/** Busy producers always have a younger transaction open, for which the notice would flicker. */
const NOTICED_SECONDS_MIN = 1;
const NAME_CHARACTERS_MAX = 80;

export function Transactions() {
  const columns: Column<Transaction>[] = [
    {
      title: "Transactional id",
      cell: ({ name, is_aborted }) => (
        <>
          <Clipped value={name} />
          {is_aborted && <Badge tone="warn">Aborting</Badge>}
        </>
      ),
    },
    ...accountColumn<Transaction>(useSession()),
    { title: "Streams", kind: "fill", cell: (transaction) => <Places transaction={transaction} /> },
    { title: "Producer id", kind: "number", optional: true, cell: ({ id }) => String(id.producer) },
    {
      title: "Records",
      kind: "number",
      optional: true,
      cell: ({ places }) => count(places.reduce((sum, { messages }) => sum + Number(messages), 0)),
    },
    { title: "Open for", kind: "number", cell: ({ age_seconds }) => seconds(age_seconds) },
  ];
  return (
    <PagedList
      label="Open transactions"
      route="transactions"
      columns={columns}
      rowKey={({ account, id }) => toJson([account, id])}
      partialNote="Only the oldest transactions are listed. A search finds the others."
      empty={
        <Empty title="No open transactions">
          A transaction is listed from its first record until it ends.
        </Empty>
      }
    />
  );
}

function Places({ transaction: { account, places } }: { transaction: Transaction }) {
  const session = useSession();
  return (
    <>
      {places.slice(0, SHOWN_MAX).map(({ stream, partition, first_seq }) => {
        const name = storingStream(stream, partition ?? undefined);
        return (
          <Clipped
            key={name}
            value={`${name} from ${offsetOf(first_seq)}`}
            href={streamLink(session, account, name)}
          />
        );
      })}
      {places.length > SHOWN_MAX && <small>and {count(places.length - SHOWN_MAX)} more</small>}
    </>
  );
}

function offsetOf(seq: Int): string {
  return `offset ${count(BigInt(seq) - 1n)}`;
}

/** Names the transactions that hold back a stream of the URL's account. */
export function HeldBack({ stream, isTopic = false }: { stream: string; isTopic?: boolean }) {
  const { account } = useRoute().params;
  const { data } = useQuery([stream, account], (signal) =>
    get<List<Transaction>>("transactions", { stream, account }, signal),
  );
  const shown = (data?.items ?? [])
    .map((one) => ({ ...one, places: one.places.filter(({ is_blocking }) => is_blocking) }))
    .filter(({ age_seconds, places }) => age_seconds >= NOTICED_SECONDS_MIN && places.length > 0)
    .slice(0, SHOWN_MAX);
  if (!data || shown.length === 0) return null;
  const where = ({ stream: whole, partition, first_seq }: Place) => {
    if (partition !== null && whole === stream) return `${offsetOf(first_seq)} of partition ${partition}`;
    return isTopic ? offsetOf(first_seq) : `sequence ${count(first_seq)}`;
  };
  const others = data.total - shown.length;
  return (
    <section aria-label="Held back">
      <Notice tone="info">
        {shown.map(({ id, name, age_seconds, is_aborted, places }) => (
          <p key={toJson(id)}>
            The transaction{" "}
            <a href={href(["kafka", "transactions"], { q: name })}>
              <Text
                value={name.length > NAME_CHARACTERS_MAX ? `${name.slice(0, NAME_CHARACTERS_MAX)}…` : name}
              />
            </a>{" "}
            {is_aborted ? "is being aborted" : `has been open for ${seconds(age_seconds)}`}, and holds back
            readers from {places.slice(0, SHOWN_MAX).map(where).join(", ")}
            {places.length > SHOWN_MAX && `, and in ${plural(places.length - SHOWN_MAX, "more partition")}`}.
          </p>
        ))}
        <p class="muted">
          The messages from there on are counted, but the console cannot show them yet.
          {others > 0 && (
            <>
              {" "}
              The stream has{" "}
              <a href={href(["kafka", "transactions"])}>{plural(others, "more open transaction")}</a>.
            </>
          )}
        </p>
      </Notice>
    </section>
  );
}

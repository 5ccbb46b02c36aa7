import { accountParam } from "../../api/access";
import { useSession } from "../../api/session";
import { type Consumer, streamLink } from "../../api/streams";
import { accountColumn } from "../../components/accountColumn";
import { Action } from "../../components/Action";
import { Search } from "../../components/Field";
import { Page } from "../../components/Page";
import { PagedList } from "../../components/PagedList";
import { Empty } from "../../components/States";
import type { Column } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { count, seconds } from "../../lib/format";
import { href, useRoute } from "../../lib/router";
import { ConsumerDetail } from "./ConsumerDetail";
import { CreateConsumerForm } from "./ConsumerForm";
import { ConsumerStatus, OldestUnacked } from "./status";

export function Consumers({ path: [stream, name] }: { path: string[] }) {
  return stream === undefined || name === undefined ? (
    <ConsumerList stream={stream} />
  ) : (
    <ConsumerDetail stream={stream} name={name} />
  );
}

function ConsumerList({ stream }: { stream: string | undefined }) {
  const session = useSession();
  const { account } = useRoute().params;
  const link = ({ account, stream_name, name }: Consumer) =>
    href(["consumers", stream_name, name], { account: accountParam(session, account) });
  const columns: Column<Consumer>[] = [
    {
      title: "Name",
      sort: "name",
      cell: (consumer) => <Clipped value={consumer.name} href={link(consumer)} />,
    },
    {
      title: "Stream",
      optional: true,
      cell: ({ account, stream_name }) => (
        <Clipped value={stream_name} href={streamLink(session, account, stream_name)} />
      ),
    },
    ...accountColumn<Consumer>(session),
    {
      title: "Status",
      cell: (consumer) => (
        <div class="statuses">
          <ConsumerStatus consumer={consumer} />
        </div>
      ),
    },
    { title: "Lag", kind: "number", sort: "-lag", cell: ({ lag }) => count(lag ?? undefined) },
    { title: "Lag in time", kind: "number", cell: ({ lag_seconds }) => seconds(lag_seconds ?? undefined) },
    {
      title: "Unacknowledged",
      kind: "number",
      optional: true,
      cell: ({ num_ack_pending }) => count(num_ack_pending),
    },
    {
      title: "Redelivered",
      kind: "number",
      sort: "-redelivered",
      optional: true,
      cell: ({ num_redelivered }) => count(num_redelivered),
    },
    {
      title: "Oldest unacknowledged",
      kind: "number",
      optional: true,
      cell: (consumer) => <OldestUnacked consumer={consumer} />,
    },
  ];
  return (
    <Page
      title={stream ?? "Consumers"}
      parent={stream === undefined ? undefined : { title: "Consumers", href: href(["consumers"]) }}
      actions={
        <Action kind="primary" account={account} dialog={<CreateConsumerForm stream={stream} />}>
          Create consumer
        </Action>
      }
    >
      <div class="card">
        <header>
          <Search label="Search consumers" />
        </header>
        <PagedList
          label="Consumers"
          route="consumers"
          params={{ stream, account }}
          defaultSort="-lag"
          columns={columns}
          rowKey={link}
          empty={
            <Empty title="No consumers">
              A consumer delivers the messages of a stream to clients, and keeps their position.
            </Empty>
          }
        />
      </div>
    </Page>
  );
}

import { useSession } from "../../api/session";
import { type Stream, streamLink } from "../../api/streams";
import { accountColumn } from "../../components/accountColumn";
import { Action } from "../../components/Action";
import { Search, Segments } from "../../components/Field";
import { Page } from "../../components/Page";
import { PagedList } from "../../components/PagedList";
import { Empty } from "../../components/States";
import type { Column } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { bytes, count, plural, rate } from "../../lib/format";
import { replaceParams, useRoute } from "../../lib/router";
import { ReplicaBadges } from "./Replicas";
import { RoleBadge } from "./role";
import { FsyncBadge, StreamStatus } from "./status";
import { StreamDetail } from "./StreamDetail";
import { StreamForm } from "./StreamForm";

const KINDS = { all: "All", stream: "Streams", kv: "Key-value", object: "Objects" };

export function Streams({ path: [name] }: { path: string[] }) {
  return name === undefined ? <StreamList /> : <StreamDetail name={name} />;
}

function StreamList() {
  const { kind = "all" } = useRoute().params;
  return (
    <Page
      title="Streams"
      actions={
        <Action kind="primary" dialog={<StreamForm />}>
          Create stream
        </Action>
      }
    >
      <div class="card">
        <header>
          <Search label="Search names and subjects" />
          <div class="actions">
            <Segments<string>
              label="Kind"
              value={kind}
              options={KINDS}
              onChange={(kind) => replaceParams({ kind, offset: undefined })}
            />
          </div>
        </header>
        <StreamTable kind={kind} />
      </div>
    </Page>
  );
}

/** With `server`, only the streams that have a replica there. */
export function StreamTable({ kind, server }: { kind?: string; server?: string }) {
  const session = useSession();
  const columns: Column<Stream>[] = [
    {
      title: "Name",
      sort: "name",
      cell: ({ account, name }) => <Clipped value={name} href={streamLink(session, account, name)} />,
    },
    ...accountColumn<Stream>(session),
    {
      title: "Status",
      cell: (stream) => (
        <span class="inline">
          <StreamStatus stream={stream} />
          <RoleBadge stream={stream} />
          <FsyncBadge stream={stream} />
        </span>
      ),
    },
    {
      title: "Subjects",
      kind: "fill",
      optional: true,
      cell: ({ config, role, site }) => (
        <Clipped
          mono
          value={
            role === "standby"
              ? `standby of the site ${site ?? ""}`
              : config.mirror
                ? `mirror of ${config.mirror.name}`
                : (config.subjects ?? []).join(", ")
          }
        />
      ),
    },
    { title: "Messages", kind: "number", sort: "-messages", cell: ({ state }) => count(state?.messages) },
    { title: "Size", kind: "number", sort: "-bytes", cell: ({ state }) => bytes(state?.bytes) },
    {
      title: "Rate",
      kind: "number",
      sort: "-rate",
      optional: true,
      cell: (stream) => rate(stream.rate ?? undefined),
    },
    {
      title: "Consumers",
      kind: "number",
      sort: "-consumers",
      optional: true,
      cell: ({ state }) => count(state?.consumer_count),
    },
    {
      title: "Replicas",
      optional: true,
      cell: (stream) =>
        stream.partition_count === undefined ? (
          <ReplicaBadges stream={stream} />
        ) : (
          plural(stream.partition_count, "partition")
        ),
    },
  ];
  return (
    <PagedList
      label="Streams"
      route="streams"
      params={{ kind, server }}
      columns={columns}
      rowKey={({ account, name }) => `${account} ${name}`}
      empty={
        <Empty title="No streams">A stream stores the messages that clients publish to its subjects.</Empty>
      }
    />
  );
}

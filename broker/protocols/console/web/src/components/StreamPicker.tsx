import type { ComponentChildren } from "preact";

import { useSession } from "../api/session";
import type { Stream } from "../api/streams";
import { bytes, count } from "../lib/format";
import { queryString } from "../lib/router";
import { Search } from "./Field";
import { PagedList } from "./PagedList";
import type { Column } from "./Table";
import { Clipped, Time } from "./Text";

interface StreamPickerProps {
  label: string;
  kind: "all" | "kv" | "object" | "dead";
  link: (name: string) => string;
  /** Replaces the column of subjects. */
  details?: Column<Stream>[];
  tabs?: ComponentChildren;
  empty: ComponentChildren;
}

const PREFIXES = { all: "", dead: "", kv: "KV_", object: "OBJ_" };

const SUBJECTS: Column<Stream>[] = [
  {
    title: "Subjects",
    kind: "fill",
    optional: true,
    cell: ({ config }) => <Clipped mono value={(config.subjects ?? []).join(", ")} />,
  },
  { title: "Messages", kind: "number", sort: "-messages", cell: ({ state }) => count(state?.messages) },
];

/** The streams or buckets that the user sees, with links to the contents that it may read. */
export function StreamPicker({ label, kind, link, details = SUBJECTS, tabs, empty }: StreamPickerProps) {
  const { account, granted_accounts } = useSession();
  const nameOf = (stream: Stream) => stream.name.slice(PREFIXES[kind].length);
  const columns: Column<Stream>[] = [
    {
      title: "Name",
      sort: "name",
      cell: (stream) =>
        stream.account === account ? (
          <Clipped value={nameOf(stream)} href={link(nameOf(stream))} />
        ) : granted_accounts.includes(stream.account) ? (
          <Clipped
            value={`${nameOf(stream)} (in ${stream.account})`}
            href={link(nameOf(stream)) + queryString({ account: stream.account })}
          />
        ) : (
          <span class="muted">
            <Clipped value={`${nameOf(stream)} (in ${stream.account})`} />
          </span>
        ),
    },
    ...details,
    { title: "Size", kind: "number", sort: "-bytes", cell: ({ state }) => bytes(state?.bytes) },
    {
      title: "Last write",
      kind: "number",
      optional: true,
      cell: ({ state }) => <Time relative value={state?.last_ts} />,
    },
  ];
  return (
    <div class="card">
      <header>
        <Search label={`Search ${label.toLowerCase()}`} />
        <div class="actions">{tabs}</div>
      </header>
      <PagedList
        label={label}
        route="streams"
        params={{ kind }}
        defaultSort="name"
        columns={columns}
        rowKey={({ account, name }) => `${account} ${name}`}
        empty={empty}
      />
    </div>
  );
}

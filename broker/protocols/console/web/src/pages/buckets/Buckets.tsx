import type { Stream } from "../../api/streams";
import { Action } from "../../components/Action";
import { Segments } from "../../components/Field";
import { Page } from "../../components/Page";
import { Empty } from "../../components/States";
import { StreamPicker } from "../../components/StreamPicker";
import type { Column } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { count, nanos, NONE } from "../../lib/format";
import { href, replaceParams, useRoute } from "../../lib/router";
import { BucketForm } from "./BucketForm";
import { Keys } from "./Keys";
import { Objects } from "./Objects";

const DESCRIPTION: Column<Stream> = {
  title: "Description",
  kind: "fill",
  optional: true,
  cell: ({ config }) => <Clipped value={config.description ?? ""} />,
};
const TTL: Column<Stream> = {
  title: "TTL",
  kind: "number",
  optional: true,
  cell: ({ config }) => (config.max_age ? nanos(config.max_age) : NONE),
};
const KV_COLUMNS: Column<Stream>[] = [
  DESCRIPTION,
  {
    title: "Keys",
    kind: "number",
    cell: ({ keys }) =>
      keys?.is_exact === false ? (
        <span title="The count may include deleted keys.">≤ {count(keys.count)}</span>
      ) : (
        count(keys?.count)
      ),
  },
  {
    title: "History",
    kind: "number",
    optional: true,
    cell: ({ config }) => count(config.max_msgs_per_subject),
  },
  TTL,
];

export function Buckets({ path: [kind, bucket] }: { path: string[] }) {
  if (bucket === undefined) return <BucketList />;
  return kind === "object" ? <Objects bucket={bucket} /> : <Keys bucket={bucket} />;
}

function BucketList() {
  const kind = useRoute().params.kind === "object" ? "object" : "kv";
  return (
    <Page
      title="Buckets"
      actions={
        <Action kind="primary" dialog={<BucketForm kind={kind} />}>
          Create bucket
        </Action>
      }
    >
      <StreamPicker
        label="Buckets"
        kind={kind}
        link={(name) => href(["buckets", kind, name])}
        details={kind === "kv" ? KV_COLUMNS : [DESCRIPTION, TTL]}
        tabs={
          <Segments
            label="Kind"
            value={kind}
            options={{ kv: "Key-value", object: "Objects" }}
            onChange={(kind) => replaceParams({ kind, offset: undefined })}
          />
        }
        empty={
          <Empty title={kind === "kv" ? "No key-value buckets" : "No object stores"}>
            {kind === "kv"
              ? "A bucket keeps the latest values of keys."
              : "An object store keeps files of any size."}
          </Empty>
        }
      />
    </Page>
  );
}

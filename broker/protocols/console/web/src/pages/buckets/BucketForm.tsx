/** Creating and editing a bucket, which is a stream with the layout that NATS clients expect. */

import { createStream, jetstream } from "../../api/client";
import { useSession } from "../../api/session";
import type { Stream, StreamConfig } from "../../api/streams";
import { Action } from "../../components/Action";
import { type ConfigField, ConfigForm, limitField } from "../../components/ConfigForm";
import { FormDialog } from "../../components/Dialog";
import { creation, useOptionFields } from "../../components/options";
import { href, navigate } from "../../lib/router";
import { COUNT, readLimit } from "../../lib/units";
import {
  ageField,
  dangerOf,
  DESCRIPTION,
  MAXIMUM_SIZE,
  REPLICAS,
  STORAGE,
  UNITS_NOTE,
  updateStream,
} from "../streams/StreamForm";

export type BucketKind = "kv" | "object";
type Field = ConfigField<StreamConfig>;

/** The most revisions that a bucket keeps of a key. */
export const HISTORY_MAX = 64;

const PREFIXES = { kv: "KV_", object: "OBJ_" };
const COMMON = {
  storage: "file",
  retention: "limits",
  discard: "new",
  allow_rollup_hdrs: true,
  allow_direct: true,
};
const LAYOUTS = { kv: { ...COMMON, max_msgs_per_subject: 1, deny_delete: true }, object: COMMON };

function nameField(kind: BucketKind): Field {
  return {
    label: "Name",
    isWide: true,
    isFixed: true,
    show: ({ name }) => name.slice(PREFIXES[kind].length),
    read: (text) => {
      const bucket = text.trim();
      const subjects = kind === "kv" ? [`$KV.${bucket}.>`] : [`$O.${bucket}.C.>`, `$O.${bucket}.M.>`];
      return { name: PREFIXES[kind] + bucket, subjects };
    },
  };
}

const HISTORY: Field = {
  ...limitField("History", "max_msgs_per_subject", COUNT, 1, "1"),
  hint: "Revisions of each key.",
  read: (text) => {
    const history = readLimit("History", text, COUNT) ?? 1;
    if (history < 1 || history > HISTORY_MAX) throw new Error(`History must be 1 to ${HISTORY_MAX}.`);
    return { max_msgs_per_subject: history };
  },
};

const TTL = ageField("TTL");

const FIELDS: Record<BucketKind, Field[]> = {
  kv: [nameField("kv"), DESCRIPTION, REPLICAS, STORAGE, HISTORY, TTL, MAXIMUM_SIZE],
  object: [nameField("object"), DESCRIPTION, REPLICAS, STORAGE, TTL, MAXIMUM_SIZE],
};

/** Edits `current`, or creates a bucket without it. */
export function BucketForm({ kind, current }: { kind: BucketKind; current?: StreamConfig }) {
  const num_replicas = useSession().default_replicas;
  const prefix = PREFIXES[kind];
  // A bucket can be neither partitioned nor compacted.
  const optionFields = useOptionFields<StreamConfig>("stream", /^levee\.(kafka\.|key$|partitions$)/);
  const save = async (config: StreamConfig) => {
    const bucket = config.name.slice(prefix.length);
    if (current) {
      await updateStream(current, config);
      return `Saved ${bucket}.`;
    }
    if (!config.name.startsWith(prefix)) throw new Error(`The stream's name must start with ${prefix}.`);
    if (!/^[\w-]+$/.test(bucket)) throw new Error("A bucket's name consists of letters, digits, - and _.");
    await createStream(creation(config), `The bucket ${bucket}`);
    navigate(href(["buckets", kind, bucket]));
    return `Created ${bucket}.`;
  };
  return (
    <ConfigForm<StreamConfig>
      kind={kind === "kv" ? "key-value bucket" : "object store"}
      name={current?.name.slice(prefix.length)}
      initial={current ?? { name: prefix, subjects: [], num_replicas, ...LAYOUTS[kind] }}
      fields={FIELDS[kind]}
      optionFields={optionFields}
      note={UNITS_NOTE}
      save={save}
      danger={dangerOf}
    />
  );
}

/** The links and actions that the pages of both kinds have. */
export function BucketActions({ kind, stream }: { kind: BucketKind; stream: Stream | undefined }) {
  if (!stream) return null;
  return (
    <>
      <a class="button" href={href(["streams", stream.name])}>
        Stream details
      </a>
      <Action dialog={<BucketForm kind={kind} current={stream.config} />}>Edit bucket</Action>
      <Action dialog={<DeleteBucketDialog kind={kind} stream={stream.name} />}>Delete bucket</Action>
    </>
  );
}

function DeleteBucketDialog({ kind, stream }: { kind: BucketKind; stream: string }) {
  const bucket = stream.slice(PREFIXES[kind].length);
  const remove = async () => {
    await jetstream(`STREAM.DELETE.${stream}`);
    navigate(href(["buckets"], { kind }));
    return `Deleted ${bucket}.`;
  };
  return (
    <FormDialog title={`Delete ${bucket}`} submit="Delete" confirm={bucket} action={remove}>
      <p>
        This permanently deletes the bucket and its {kind === "kv" ? "keys, with their history" : "objects"}.
      </p>
    </FormDialog>
  );
}

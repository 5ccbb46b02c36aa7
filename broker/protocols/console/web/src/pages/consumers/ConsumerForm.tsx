/** Creating and editing a consumer. */

import { useState } from "preact/hooks";

import { checkName, createConsumer, jetstream } from "../../api/client";
import { type Consumer, type ConsumerConfig, storingStream, subjectsOf } from "../../api/streams";
import {
  choiceField,
  type ConfigField,
  ConfigForm,
  limitField,
  textField,
} from "../../components/ConfigForm";
import { Input } from "../../components/Field";
import { creation, lostProtection, revision, useOptionFields } from "../../components/options";
import { PartitionSelect } from "../../components/PartitionSelect";
import { href, navigate } from "../../lib/router";
import { COUNT, DURATION, readSequence, readSubjects, readTime, TIME_EXAMPLE } from "../../lib/units";
import { useStream } from "../streams/role";

type Field = ConfigField<ConsumerConfig>;

const NEW: ConsumerConfig = { durable_name: "", deliver_policy: "all", ack_policy: "explicit" };
const DEFAULT_LIMIT = "levee.consumer.max_deliver";
const POLICIES = ["all", "new", "last", "last_per_subject"];

/** A consumer of all partitions can have no setting that needs one sequence. */
const fields = (isSpanning: boolean, defaultLimit: string | undefined): Field[] => [
  {
    label: "Name",
    isWide: true,
    isFixed: true,
    show: ({ durable_name, name }) => durable_name ?? name ?? "",
    read: (text) => ({ durable_name: text.trim() }),
  },
  {
    label: "Subjects",
    isWide: true,
    placeholder: "all of the stream",
    hint: "Filters, separated by spaces or commas.",
    show: (config) => subjectsOf(config).join(" "),
    read: (text, config) => {
      const filters = readSubjects(text, subjectsOf(config));
      const isOne = filters.length < 2;
      return { filter_subject: isOne ? filters[0] : undefined, filter_subjects: isOne ? undefined : filters };
    },
  },
  { ...textField("Description", "description"), isWide: true },
  {
    label: "Start at",
    isFixed: true,
    hint: isSpanning ? "all, new or a time." : "all, new, last, a sequence or a time.",
    show: ({ deliver_policy = "all", opt_start_seq, opt_start_time }) =>
      opt_start_time ?? String(opt_start_seq ?? deliver_policy),
    read: (text) => ({ opt_start_seq: undefined, opt_start_time: undefined, ...readStart(text.trim()) }),
  },
  {
    ...choiceField("Acknowledgment", "ack_policy", {
      explicit: "Each message",
      ...(!isSpanning && { all: "All up to one" }),
      none: "None",
    }),
    isFixed: true,
  },
  {
    ...limitField("Ack wait", "ack_wait", DURATION, undefined, "30s"),
    override: ({ backoff }) =>
      backoff ? "The consumer’s backoff overrides it. Change that in the JSON." : undefined,
  },
  {
    ...limitField("Maximum deliveries", "max_deliver", COUNT, -1, defaultLimit),
    hint:
      defaultLimit && `Without a value, the stream’s option consumer.max_deliver sets it to ${defaultLimit}.`,
    override: ({ metadata }) => {
      const limit = metadata?.["levee.max_deliver"];
      return limit && `The option “Delivery limit” overrides it with ${limit}.`;
    },
  },
  limitField("Maximum unacknowledged", "max_ack_pending", COUNT, undefined, "1000"),
];

function readStart(text: string): Partial<ConsumerConfig> {
  if (text === "" || POLICIES.includes(text)) return { deliver_policy: text || "all" };
  const seq = readSequence(text);
  if (seq) return { deliver_policy: "by_start_sequence", opt_start_seq: seq };
  const time = readTime(text);
  if (time) return { deliver_policy: "by_start_time", opt_start_time: time };
  throw new Error(`Start at must be ${POLICIES.join(", ")}, a sequence, a ${TIME_EXAMPLE}.`);
}

export function CreateConsumerForm({ stream: given = "" }: { stream?: string }) {
  const [stream, setStream] = useState(given);
  const [partition, setPartition] = useState<string>();
  const details = useStream(stream.trim());
  const partitions = details?.partition_count;
  const selectStream = (name: string) => {
    setStream(name);
    setPartition(undefined);
  };
  const optionFields = useOptionFields<ConsumerConfig>("consumer");
  const create = async (config: ConsumerConfig) => {
    const stream_name = storingStream(checkName("stream", stream.trim()), partition);
    const name = config.durable_name ?? config.name ?? "";
    await createConsumer(stream_name, name, creation(config));
    navigate(href(["consumers", stream_name, name]));
    return `Created ${name}.`;
  };
  return (
    <ConfigForm
      kind="consumer"
      initial={NEW}
      fields={fields(
        partitions !== undefined && partition === undefined,
        details?.config.metadata?.[DEFAULT_LIMIT],
      )}
      optionFields={optionFields}
      note="This creates a durable pull consumer."
      save={create}
    >
      <Input label="Stream" required value={stream} onChange={selectStream} />
      <PartitionSelect count={partitions} value={partition} onChange={setPartition} />
    </ConfigForm>
  );
}

export function EditConsumerForm({
  consumer: { stream_name, name, config: before, spanning },
}: {
  consumer: Consumer;
}) {
  const optionFields = useOptionFields<ConsumerConfig>("consumer");
  const defaultLimit = useStream(stream_name)?.config.metadata?.[DEFAULT_LIMIT];
  const takesDefaults = !!before.durable_name && before.ack_policy === "explicit";
  const update = async (after: ConsumerConfig) => {
    const latest = await jetstream<Consumer>(`CONSUMER.INFO.${stream_name}.${name}`);
    const config = revision(latest.config, before, after);
    await jetstream(`CONSUMER.CREATE.${stream_name}.${name}`, { stream_name, action: "update", config });
    return `Saved ${name}.`;
  };
  return (
    <ConfigForm
      kind="consumer"
      name={name}
      initial={before}
      fields={fields(spanning, takesDefaults ? defaultLimit : undefined)}
      optionFields={optionFields}
      note="The consumer keeps its position."
      save={update}
      danger={(before, after) =>
        subjectsOf(before).join(" ") !== subjectsOf(after).join(" ")
          ? "The consumer skips messages that no longer match, and a stream with interest retention drops them."
          : lostProtection("consumer", before, after)
      }
    />
  );
}

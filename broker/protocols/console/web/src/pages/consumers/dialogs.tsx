/** The actions on a consumer. */

import { useState } from "preact/hooks";

import { jetstream } from "../../api/client";
import { type Consumer, type ConsumerConfig, storingStream } from "../../api/streams";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import { PartitionSelect } from "../../components/PartitionSelect";
import { localTime } from "../../lib/format";
import type { Int } from "../../lib/json";
import { href, navigate } from "../../lib/router";
import { DURATION, readLimit, readSequence } from "../../lib/units";
import { useStream } from "../streams/role";

interface Props {
  consumer: Consumer;
}

export function PauseDialog({ consumer: { stream_name, name } }: Props) {
  const [duration, setDuration] = useState("1h");
  const pause = async () => {
    const nanos = readLimit("The duration", duration, DURATION);
    if (!nanos) throw new Error("The duration must be more than 0.");
    const pause_until = new Date(Date.now() + Number(nanos / 1_000_000n)).toISOString();
    await jetstream(`CONSUMER.PAUSE.${stream_name}.${name}`, { pause_until });
    return `Paused ${name}.`;
  };
  return (
    <FormDialog title={`Pause ${name}`} submit="Pause" action={pause}>
      <p>The consumer delivers nothing until the time is up or you resume it. Its clients stay connected.</p>
      <Input
        label="Duration"
        required
        hint="For example 90s, 30m, 12h or 7d."
        value={duration}
        onChange={setDuration}
      />
    </FormDialog>
  );
}

export function ResumeDialog({ consumer: { stream_name, name } }: Props) {
  const resume = async () => {
    await jetstream(`CONSUMER.PAUSE.${stream_name}.${name}`, {});
    return `Resumed ${name}.`;
  };
  return (
    <FormDialog title={`Resume ${name}`} submit="Resume" action={resume}>
      <p>The consumer continues where it was paused.</p>
    </FormDialog>
  );
}

/** With another deliver policy, the server resets a consumer only to its first unacknowledged message. */
const MOVABLE_POLICIES = ["all", "by_start_sequence", "by_start_time"];

export function ResetDialog({ consumer: { stream_name, name, config, spanning } }: Props) {
  const [text, setText] = useState("");
  const [partition, setPartition] = useState<string>();
  const partitions = useStream(stream_name)?.partition_count;
  const isMovable = MOVABLE_POLICIES.includes(config.deliver_policy ?? "all");
  const isEverywhere = spanning && partition === undefined;
  const takesSequence = isMovable && !isEverywhere;
  const reset = async () => {
    const given = takesSequence ? text.trim() : "";
    const seq = readSequence(given);
    if (given && !seq) throw new Error("The sequence must be a whole number of at least 1.");
    const stream = storingStream(stream_name, partition);
    const { reset_seq } = await jetstream<{ reset_seq: Int }>(`CONSUMER.RESET.${stream}.${name}`, { seq });
    if (isEverywhere) return `Reset ${name} in all partitions.`;
    return `Reset ${name} to message ${reset_seq}${spanning ? ` of ${stream}` : ""}.`;
  };
  return (
    <FormDialog title={`Reset ${name}`} submit="Reset" confirm={name} action={reset}>
      <p>
        The consumer forgets its pending deliveries and continues from{" "}
        {takesSequence
          ? "the given message. An earlier one repeats messages, and a later one skips them."
          : `its first unacknowledged message${isEverywhere ? " in each partition" : ""}.`}
        {!isMovable &&
          ` Its deliver policy, “${config.deliver_policy ?? ""}”, allows no reset to a sequence.`}
      </p>
      <PartitionSelect
        count={partitions}
        value={partition}
        onChange={setPartition}
        hint={isMovable ? "Select one to give a sequence, which is the offset plus one." : undefined}
      />
      {takesSequence && (
        <Input
          label="Next sequence"
          placeholder="the first unacknowledged message"
          hint={earliestReset(config)}
          value={text}
          onChange={setText}
        />
      )}
    </FormDialog>
  );
}

function earliestReset({ opt_start_seq, opt_start_time }: ConsumerConfig): string | undefined {
  const start = opt_start_time === undefined ? opt_start_seq : localTime(opt_start_time);
  return start ? `Not before the consumer’s start, ${start}.` : undefined;
}

export function DeleteDialog({ consumer: { stream_name, name } }: Props) {
  const remove = async () => {
    await jetstream(`CONSUMER.DELETE.${stream_name}.${name}`);
    navigate(href(["consumers", stream_name]));
    return `Deleted ${name}.`;
  };
  return (
    <FormDialog title={`Delete ${name}`} submit="Delete" confirm={name} action={remove}>
      <p>
        This permanently deletes the consumer and its position. A stream with interest retention also drops
        the messages that no other consumer needs.
      </p>
    </FormDialog>
  );
}

/** Resetting a consumer to its first unacknowledged message, to a time, or to a sequence. */

import { useState } from "preact/hooks";

import { jetstream } from "../../api/client";
import { type Consumer, storingStream, type Stream } from "../../api/streams";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import { PartitionSelect } from "../../components/PartitionSelect";
import { Notice } from "../../components/States";
import { localTime, plural } from "../../lib/format";
import type { Int } from "../../lib/json";
import { readSequence, readTime, TIME_EXAMPLE } from "../../lib/units";
import { useStream } from "../streams/role";

/** With another deliver policy, the server resets a consumer only to its first unacknowledged message. */
const MOVABLE_POLICIES = ["all", "by_start_sequence", "by_start_time"];

type Position = { sequence: bigint } | { time: string };

export function ResetDialog({ consumer: { stream_name, name, config, spanning } }: { consumer: Consumer }) {
  const [text, setText] = useState("");
  const [partition, setPartition] = useState<string>();
  const details = useStream(stream_name);
  const caveat = details && removals(details, readTime(text.trim()));
  const isMovable = MOVABLE_POLICIES.includes(config.deliver_policy ?? "all");
  const isEverywhere = spanning && partition === undefined;
  const reset = async () => {
    const to = readPosition(text.trim());
    if (to && "sequence" in to && isEverywhere)
      throw new Error("Each partition has its own sequences. Select one, or enter a time.");
    const stream = storingStream(stream_name, partition);
    const { reset_seq, num_pending } = await jetstream<{ reset_seq: Int; num_pending: Int }>(
      `CONSUMER.RESET.${stream}.${name}`,
      { seq: to && { to } },
    );
    const where = isEverywhere
      ? "in all partitions"
      : `to message ${reset_seq}${spanning ? ` of ${stream}` : ""}`;
    return `Reset ${name} ${where}. It has ${plural(num_pending, "message")} to deliver.`;
  };
  return (
    <FormDialog title={`Reset ${name}`} submit="Reset" confirm={name} action={reset}>
      <p>
        The consumer forgets its pending deliveries and continues from its first unacknowledged message
        {isEverywhere && " in each partition"}.{" "}
        {isMovable
          ? "An earlier time or sequence repeats messages. A later sequence skips them, and a time never does."
          : `Its deliver policy, “${config.deliver_policy ?? ""}”, allows no reset to a time or a sequence.`}
      </p>
      <PartitionSelect
        count={details?.partition_count}
        value={partition}
        onChange={setPartition}
        hint={isMovable ? "Select one to give a sequence, which is the offset plus one." : undefined}
      />
      {isMovable && (
        <Input
          label="Continue at"
          placeholder="the first unacknowledged message"
          hint={`${isEverywhere ? "A" : "A sequence, a"} ${TIME_EXAMPLE}.`}
          value={text}
          onChange={setText}
        />
      )}
      <div role="status">{caveat && <Notice tone="warn">{caveat}</Notice>}</div>
    </FormDialog>
  );
}

/** Why a replay from this time may lack messages. */
function removals({ config, state }: Stream, time: string | undefined): string | undefined {
  if (time === undefined || !state) return undefined;
  if (config.retention !== "limits")
    return "The stream removes acknowledged messages, and those do not return.";
  const oldest = state.messages > 0 ? state.first_ts : state.last_ts;
  return state.last_seq > state.messages && Date.parse(oldest) > Date.parse(time)
    ? `The stream has no message from before ${localTime(oldest)}, and removed ones do not return.`
    : undefined;
}

function readPosition(text: string): Position | undefined {
  if (text === "") return undefined;
  const sequence = readSequence(text);
  if (sequence) return { sequence };
  const time = readTime(text);
  if (time) return { time };
  throw new Error(`Continue at must be a sequence from 1, a ${TIME_EXAMPLE}.`);
}

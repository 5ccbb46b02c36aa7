/** Purging a stream, with a count of what that removes. */

import { useState } from "preact/hooks";

import { jetstream } from "../../api/client";
import { storingStream, type Stream } from "../../api/streams";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import { PartitionSelect } from "../../components/PartitionSelect";
import { Notice } from "../../components/States";
import { count, plural } from "../../lib/format";
import type { Int } from "../../lib/json";
import { pause, type Query, useQuery } from "../../lib/query";
import { COUNT, readLimit } from "../../lib/units";

const TYPING_PAUSE_MS = 200;
const POLL_MS = 5_000;

interface Request {
  filter?: string;
  keep?: bigint;
}

interface Info {
  state: { messages: Int; subjects?: Record<string, Int> };
  /** The subjects that match, of which `state` has only the first page. */
  total: number;
}

interface Effect {
  matching: number;
  removed: number;
  remaining: number;
  /** False if more messages match than were counted. */
  isExact: boolean;
}

export function PurgeDialog({ stream: { name, partition_count } }: { stream: Stream }) {
  const [partition, setPartition] = useState<string>();
  const [filter, setFilter] = useState("");
  const [keep, setKeep] = useState("");
  const target = storingStream(name, partition);
  const hasOneSequence = partition_count === undefined || partition !== undefined;
  const select = (partition: string | undefined) => {
    setPartition(partition);
    if (partition === undefined) setKeep("");
  };
  const request = (): Request => ({
    filter: filter.trim() || undefined,
    keep: readLimit("The number to keep", keep, COUNT),
  });
  const load = async (signal: AbortSignal) => {
    await pause(TYPING_PAUSE_MS, signal);
    // Only a partition lists its subjects.
    const groups =
      hasOneSequence || !filter.trim()
        ? [target]
        : Array.from({ length: partition_count }, (_, index) => storingStream(name, index));
    return effectOf(groups, request(), signal);
  };
  const effect = useQuery([target, filter, keep], load, { everyMs: POLL_MS });
  const purge = async () => {
    const { purged } = await jetstream<{ purged: Int }>(`STREAM.PURGE.${target}`, request());
    if (purged === 0) throw new Error("Nothing was purged, because no message was selected.");
    return `Purged ${plural(purged, "message")} from ${target}.`;
  };
  return (
    <FormDialog
      title={`Purge ${name}`}
      submit="Purge"
      confirm={name}
      refusal={effect.data?.removed === 0 && effect.data.isExact ? "There is nothing to purge." : undefined}
      action={purge}
    >
      <p>A purge deletes messages permanently. The stream’s configuration and consumers stay.</p>
      <div class="fields">
        <PartitionSelect
          count={partition_count}
          value={partition}
          onChange={select}
          hint="Select one to keep its newest messages."
        />
        <Input label="Only this subject" placeholder="all subjects" value={filter} onChange={setFilter} />
        <Input
          label="Keep the newest"
          placeholder="0"
          disabled={!hasOneSequence}
          value={keep}
          onChange={setKeep}
        />
      </div>
      <div role="status">
        <Preview query={effect} target={target} filter={filter.trim()} />
      </div>
    </FormDialog>
  );
}

async function effectOf(groups: string[], { filter, keep }: Request, signal: AbortSignal): Promise<Effect> {
  let [all, matching, isExact] = [0, 0, true];
  for (const group of groups) {
    const { state, total } = await jetstream<Info>(
      `STREAM.INFO.${group}`,
      { subjects_filter: filter },
      signal,
    );
    const counts = filter === undefined ? [state.messages] : Object.values(state.subjects ?? {});
    all += Number(state.messages);
    matching = counts.reduce<number>((sum, one) => sum + Number(one), matching);
    isExact &&= total <= counts.length;
  }
  const removed = Math.max(matching - Number(keep ?? 0), 0);
  return { matching, removed, remaining: all - removed, isExact };
}

function Preview({
  query: { data, error },
  target,
  filter,
}: {
  query: Query<Effect>;
  target: string;
  filter: string;
}) {
  if (error) return <Notice tone="warn">{`The messages cannot be counted. ${error.message}`}</Notice>;
  if (!data) return <Notice tone="info">Counting the messages…</Notice>;
  const { matching, removed, remaining, isExact } = data;
  if (matching === 0 && filter)
    return <Notice tone="info">{`No message in ${target} matches ${filter}.`}</Notice>;
  const [atLeast, atMost] = isExact ? ["", ""] : ["at least ", "at most "];
  return (
    <Notice tone="warn">
      {`This deletes ${atLeast}${plural(removed, "message")} from ${target}, and keeps ${atMost}${count(remaining)}.`}
    </Notice>
  );
}

/** The actions on a stream, apart from editing it. */

import { useState } from "preact/hooks";

import { jetstream } from "../../api/client";
import { storingStream, type Stream } from "../../api/streams";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import { PartitionSelect } from "../../components/PartitionSelect";
import { plural } from "../../lib/format";
import type { Int } from "../../lib/json";
import { href, navigate } from "../../lib/router";
import { COUNT, readLimit } from "../../lib/units";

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
  const purge = async () => {
    const request = {
      filter: filter.trim() || undefined,
      keep: readLimit("The number to keep", keep, COUNT),
    };
    const { purged } = await jetstream<{ purged: Int }>(`STREAM.PURGE.${target}`, request);
    return `Purged ${plural(purged, "message")} from ${target}.`;
  };
  return (
    <FormDialog title={`Purge ${name}`} submit="Purge" confirm={name} action={purge}>
      <p>
        This deletes the {partition === undefined ? "stream" : "partition"}’s messages permanently. Its
        configuration and consumers stay.
      </p>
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
    </FormDialog>
  );
}

export function DeleteDialog({ name }: { name: string }) {
  const remove = async () => {
    await jetstream(`STREAM.DELETE.${name}`);
    navigate(href(["streams"]));
    return `Deleted ${name}.`;
  };
  return (
    <FormDialog title={`Delete ${name}`} submit="Delete" confirm={name} action={remove}>
      <p>This permanently deletes the stream, its messages and its consumers.</p>
    </FormDialog>
  );
}

export function StepDownDialog({ name }: { name: string }) {
  const stepDown = async () => {
    await jetstream(`STREAM.LEADER.STEPDOWN.${name}`);
    return `The leader of ${name} stepped down.`;
  };
  return (
    <FormDialog title={`Step down the leader of ${name}`} submit="Step down" action={stepDown}>
      <p>The leader hands the stream and its consumers over to another replica. Publishes wait meanwhile.</p>
    </FormDialog>
  );
}

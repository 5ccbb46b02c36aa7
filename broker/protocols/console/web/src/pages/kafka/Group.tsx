/** One consumer group: its members, its lag by partition, and the reset of its offsets. */

import { useState } from "preact/hooks";

import { get, post } from "../../api/client";
import { sum } from "../../api/kafka";
import { Action } from "../../components/Action";
import { FormDialog } from "../../components/Dialog";
import { Input, Select } from "../../components/Field";
import { Badge, Card, Figures, Page } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { type Column, PAGE_ROWS, Pager, Table, useOffset } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { count, localTime, NONE } from "../../lib/format";
import type { Int } from "../../lib/json";
import { useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";

interface Member {
  id: string;
  client_id: string;
  host: string;
  partition_count: number;
}

interface Position {
  topic: string;
  partition: number;
  committed: Int | null;
  end_offset: Int | null;
  lag: Int | null;
  /** An index into the members. */
  member: number | null;
}

interface Detail {
  group: { account: string; name: string; protocol: string; state: string };
  members: Member[];
  positions: Position[];
}

const MEMBER_COLUMNS: Column<Member>[] = [
  { title: "Client", cell: ({ client_id }) => <Clipped value={client_id} /> },
  { title: "Host", cell: ({ host }) => <Clipped value={host} /> },
  { title: "Member id", kind: "fill", optional: true, cell: ({ id }) => <Clipped mono value={id} /> },
  { title: "Partitions", kind: "number", cell: ({ partition_count }) => count(partition_count) },
];

export function GroupState({ state }: { state: string }) {
  return <Badge tone={state === "Stable" ? "good" : state === "Empty" ? "neutral" : "warn"}>{state}</Badge>;
}

export function GroupDetail({ name }: { name: string }) {
  const { account } = useRoute().params;
  const query = useQuery([name, account], (signal) => get<Detail>("kafka/group", { name, account }, signal));
  const detail = query.data;
  const reset = detail && (
    <Action
      account={detail.group.account}
      refusal={
        detail.members.length > 0
          ? "Stop the group's members first."
          : detail.positions.length === 0 && "The group has no offsets."
      }
      dialog={<ResetDialog detail={detail} />}
    >
      Reset offsets
    </Action>
  );
  return (
    <Page
      title={name}
      parent={{ title: "Consumer groups", href: href(["kafka", "groups"]) }}
      badges={detail && <GroupState state={detail.group.state} />}
      actions={reset}
    >
      <Loaded query={query}>{(detail) => <Details detail={detail} />}</Loaded>
    </Page>
  );
}

function Details({ detail: { group, members, positions } }: { detail: Detail }) {
  const { account } = useRoute().params;
  const offset = useOffset();
  const columns: Column<Position>[] = [
    {
      title: "Topic",
      cell: ({ topic }) => <Clipped value={topic} href={href(["kafka", "topics", topic], { account })} />,
    },
    { title: "Partition", kind: "number", cell: ({ partition }) => partition },
    {
      title: "Member",
      kind: "fill",
      optional: true,
      cell: ({ member }) => <Clipped value={members[member ?? -1]?.id ?? NONE} mono />,
    },
    { title: "Committed", kind: "number", cell: ({ committed }) => count(committed ?? undefined) },
    { title: "End offset", kind: "number", cell: ({ end_offset }) => count(end_offset ?? undefined) },
    { title: "Lag", kind: "number", cell: ({ lag }) => count(lag ?? undefined) },
  ];
  return (
    <>
      <Figures
        entries={[
          ["Lag", count(sum(positions.map(({ lag }) => lag)))],
          ["Members", count(members.length)],
          ["Partitions", count(positions.length)],
          ["Protocol", group.protocol],
        ]}
      />
      <Card title="Lag by partition">
        {positions.length > 0 ? (
          <Table
            label="Lag by partition"
            columns={columns}
            rows={positions.slice(offset, offset + PAGE_ROWS)}
            rowKey={({ topic, partition }) => `${topic} ${partition}`}
          />
        ) : (
          <Empty title="The group reads no topic" />
        )}
        <Pager total={positions.length} />
      </Card>
      <Card title="Members">
        {members.length > 0 ? (
          <Table label="Members" columns={MEMBER_COLUMNS} rows={members} rowKey={({ id }) => id} />
        ) : (
          <Empty title="No members" />
        )}
      </Card>
    </>
  );
}

const TARGETS = { all: "The earliest offset", new: "The latest offset", time: "A time" };

function ResetDialog({ detail: { group, positions } }: { detail: Detail }) {
  const topics = Object.fromEntries(positions.map(({ topic }) => [topic, topic]));
  const [topic, setTopic] = useState(positions[0]?.topic ?? "");
  const [target, setTarget] = useState<keyof typeof TARGETS>("all");
  const [time, setTime] = useState(localTime(Date.now()).slice(0, 19).replace(" ", "T"));
  const offline = positions.find((one) => one.topic === topic && one.end_offset === null);
  const refusal = offline && `Partition ${offline.partition} of this topic does not respond.`;
  const reset = async () => {
    await post("kafka/reset", {
      group: group.name,
      topic,
      to: target === "time" ? new Date(time).toJSON() : target,
    });
    return `Reset the offsets of ${group.name} in ${topic}.`;
  };
  return (
    <FormDialog
      title={`Reset ${group.name}`}
      submit="Reset"
      confirm={group.name}
      refusal={refusal}
      action={reset}
    >
      <p>
        The group continues from there in every partition of the topic. An earlier point repeats records, and
        a later one skips them.
      </p>
      <div class="fields">
        <Select label="Topic" options={topics} value={topic} onChange={setTopic} />
        <Select label="Continue at" options={TARGETS} value={target} onChange={setTarget} />
        {target === "time" && (
          <Input
            label="Local time"
            type="datetime-local"
            required
            hint="When the records were stored."
            value={time}
            onChange={setTime}
          />
        )}
      </div>
    </FormDialog>
  );
}

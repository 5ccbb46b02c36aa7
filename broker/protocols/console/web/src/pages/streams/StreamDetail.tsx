import { accountParam, readRefusal } from "../../api/access";
import { get } from "../../api/client";
import { useSession } from "../../api/session";
import { parsePartition, type Source, type Stream } from "../../api/streams";
import { Action } from "../../components/Action";
import { Badge, Card, Facts, Figures, Page } from "../../components/Page";
import { Loaded, Notice } from "../../components/States";
import { type Column, Table } from "../../components/Table";
import { Clipped, Text, Time } from "../../components/Text";
import { ago, bytes, count, NONE, plural, rate } from "../../lib/format";
import type { Int } from "../../lib/json";
import { useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";
import { DeadLetterLinks } from "../consumers/deadLetters";
import { HeldBack } from "../kafka/Transactions";
import { Audit } from "./Audit";
import { DeleteDialog, StepDownDialog } from "./dialogs";
import { StreamCharts } from "./history";
import { Partitions } from "./Partitions";
import { PurgeDialog } from "./PurgeDialog";
import { ReplicaTable } from "./Replicas";
import { frozenReason, RoleBadge, RoleNotice } from "./role";
import { FsyncBadge, StreamStatus } from "./status";
import { StreamForm } from "./StreamForm";
import { StreamSettings } from "./StreamSettings";

export function StreamDetail({ name }: { name: string }) {
  const { account } = useRoute().params;
  const query = useQuery([name, account], (signal) => get<Stream>("stream", { name, account }, signal));
  const whole = query.data?.config.metadata?.["levee.partitions"] && parsePartition(name)?.stream;
  return (
    <Page
      title={name}
      parent={
        whole
          ? { title: whole, href: href(["streams", whole], { account }) }
          : { title: "Streams", href: href(["streams"]) }
      }
      badges={
        <>
          {account && (
            <Badge title="Account">
              <Text value={account} />
            </Badge>
          )}
          {query.data && <StreamStatus stream={query.data} />}
          <RoleBadge stream={query.data} />
          <FsyncBadge stream={query.data} />
        </>
      }
      actions={query.data && <Actions stream={query.data} />}
    >
      <Loaded query={query}>{(stream) => <Details stream={stream} />}</Loaded>
    </Page>
  );
}

function Actions({ stream }: { stream: Stream }) {
  const { name, account, config, cluster } = stream;
  const session = useSession();
  const mayRead = session.access === "anonymous" || readRefusal(session, account) === undefined;
  return (
    <>
      {mayRead && (
        <a class="button" href={href(["messages", name], { account: accountParam(session, account) })}>
          Browse messages
        </a>
      )}
      <Action account={account} dialog={<StreamForm current={config} />}>
        Edit
      </Action>
      <Action
        account={account}
        refusal={
          stream.partitions
            ? "Each partition has its own leader; open the partition."
            : !cluster?.leader
              ? "The stream has no leader."
              : !cluster.replicas?.length && "The stream has no other replica."
        }
        dialog={<StepDownDialog name={name} />}
      >
        Step down
      </Action>
      {!frozenReason(stream) && (
        <Action
          account={account}
          refusal={config.deny_purge && "The stream's configuration denies purges."}
          dialog={<PurgeDialog stream={stream} />}
        >
          Purge
        </Action>
      )}
      <Action account={account} dialog={<DeleteDialog name={name} />}>
        Delete
      </Action>
    </>
  );
}

const SOURCE_COLUMNS: Column<Source>[] = [
  { title: "Stream", cell: ({ name }) => <Clipped value={name} /> },
  {
    title: "Error",
    kind: "fill",
    cell: ({ error }) => (
      <div class="wrapped">
        <Text value={error?.description ?? NONE} />
      </div>
    ),
  },
  { title: "Lag", kind: "number", cell: ({ lag }) => count(lag) },
  {
    title: "Last contact",
    kind: "number",
    cell: ({ active }) => (active < 0 ? "never" : ago(Number(active) / 1e9)),
  },
];

function Details({ stream }: { stream: Stream }) {
  const session = useSession();
  const { state, config, tier, partitions } = stream;
  const sources = stream.mirror ? [stream.mirror] : stream.sources;
  const consumers = href(["consumers", stream.name], { account: accountParam(session, stream.account) });
  const position = (seq: Int | undefined, time: string | undefined) =>
    !state?.messages ? (
      NONE
    ) : partitions ? (
      <Time value={time} />
    ) : (
      <>
        #{String(seq)}{" "}
        <span class="muted">
          at <Time value={time} />
        </span>
      </>
    );
  return (
    <>
      <RoleNotice stream={stream} />
      <HeldBack stream={stream.name} />
      {stream.problems.map((problem) => (
        <Notice key={problem} tone={stream.condition === "down" ? "bad" : "warn"}>
          {problem}
        </Notice>
      ))}
      {stream.problems.length > 0 && <DeadLetterLinks account={stream.account} stream={stream.name} />}
      <Figures
        entries={[
          ["Messages", count(state?.messages)],
          ["Size", bytes(state?.bytes)],
          ["Rate", rate(stream.rate ?? undefined)],
          partitions
            ? ["Partitions", count(partitions.length)]
            : ["Distinct subjects", count(state ? (state.num_subjects ?? 0) : undefined)],
          [
            "Consumers",
            <a key="link" href={consumers} aria-label={`${count(state?.consumer_count)} consumers`}>
              {count(state?.consumer_count)}
            </a>,
          ],
        ]}
      />
      <StreamCharts stream={stream} />
      {partitions && <Partitions account={stream.account} partitions={partitions} />}
      <div class="columns">
        <div class="stack">
          {!partitions && (
            <Card title="Replicas">
              <ReplicaTable stream={stream} />
            </Card>
          )}
          {sources.length > 0 && (
            <Card title={stream.role === "standby" ? "Origin" : stream.mirror ? "Mirror" : "Sources"}>
              <Table
                label="Sources"
                columns={SOURCE_COLUMNS}
                rows={sources}
                rowKey={(source) => String(sources.indexOf(source))}
              />
            </Card>
          )}
          {tier && (
            <Card title="Tier">
              {tier.error && <Notice tone="warn">{tier.error}</Notice>}
              <Facts
                entries={[
                  [
                    "Local retention",
                    <Text key="text" value={config.metadata?.["levee.local_retention"] ?? NONE} />,
                  ],
                  ["On disk", bytes(tier.local_bytes)],
                  ["In the object store", `${bytes(tier.remote_bytes)} in ${plural(tier.objects, "object")}`],
                  !partitions && ["Uploaded up to", tier.last_seq > 0 ? `#${tier.last_seq}` : NONE],
                  ["To upload", bytes(tier.upload_lag_bytes)],
                ]}
              />
            </Card>
          )}
          <Card title="Summary">
            <Facts
              entries={[
                !!config.description && ["Description", <Text key="text" value={config.description} />],
                [
                  "Subjects",
                  config.subjects?.map((subject) => (
                    <div key={subject} class="mono">
                      <Text value={subject} />
                    </div>
                  )) ?? NONE,
                ],
                ["First message", position(state?.first_seq, state?.first_ts)],
                ["Last message", position(state?.last_seq, state?.last_ts)],
                ["Created", <Time key="time" value={stream.created} />],
              ]}
            />
          </Card>
        </div>
        <StreamSettings stream={stream} />
      </div>
      <Audit stream={stream} />
    </>
  );
}

/** What happened to one event: each trigger's outcome and attempts, and sending it again. */

import { useState } from "preact/hooks";

import { listBuses } from "../../api/gateway";
import {
  type Attempt,
  readTrace,
  resend,
  type Trace,
  type TracedEvent,
  type TracedTrigger,
} from "../../api/trace";
import { Action } from "../../components/Action";
import { FormDialog } from "../../components/Dialog";
import { Input, Select } from "../../components/Field";
import { Badge, Card, type Tone } from "../../components/Page";
import { Empty, Loaded, Notice } from "../../components/States";
import { type Column, Table } from "../../components/Table";
import { Clipped, Text, Time } from "../../components/Text";
import { count, NONE } from "../../lib/format";
import { refresh, useQuery } from "../../lib/query";
import { href, navigate, useRoute } from "../../lib/router";

type Named<T> = T & { name: string };

const STATES: Record<TracedTrigger["outcome"] | Attempt["result"], [Tone, string, string?]> = {
  delivered: ["good", "Delivered"],
  waiting: ["warn", "Waiting", "The trigger has not finished the event."],
  failed: ["warn", "Failed"],
  dead: ["bad", "Dead letter"],
  filtered: ["neutral", "Filtered", "The trigger's filters or a transform leave the event out."],
  dropped: ["neutral", "Dropped", "A transform left the event out."],
  unrecorded: ["neutral", "Unrecorded", "The trigger is past the event, and no record says how it ended."],
};

const ATTEMPT_COLUMNS: Column<Named<Attempt>>[] = [
  { title: "Time", cell: ({ time }) => <Time value={time} /> },
  { title: "Trigger", cell: ({ name }) => <Clipped value={name} /> },
  { title: "Result", cell: ({ result }) => <State name={result} /> },
  { title: "Status", kind: "number", cell: ({ status }) => status ?? NONE },
  {
    title: "Duration",
    kind: "number",
    optional: true,
    cell: ({ duration_ms }) => `${count(duration_ms)} ms`,
  },
  {
    title: "Response",
    kind: "fill",
    cell: ({ response, error }) => (
      <div class="wrapped">
        <Text value={response ?? error ?? NONE} />
      </div>
    ),
  },
];

export function EventTrace() {
  const { params } = useRoute();
  return (
    <Loaded query={useQuery([], listBuses, { everyMs: "once" })}>
      {(buses) => (
        <>
          <TraceForm key={href([], params)} buses={buses.map(({ name }) => name)} />
          {params.bus && params.id && <Results bus={params.bus} id={params.id} />}
        </>
      )}
    </Loaded>
  );
}

function TraceForm({ buses }: { buses: string[] }) {
  const { params } = useRoute();
  const [bus, setBus] = useState(params.bus ?? buses[0] ?? "");
  const [id, setId] = useState(params.id ?? "");
  const onSubmit = (event: Event) => {
    event.preventDefault();
    navigate(href(["events", "trace"], { bus, id }));
    refresh();
  };
  const options = Object.fromEntries(buses.map((name) => [name, name]));
  return (
    <form class="card card-body" aria-label="Trace an event" onSubmit={onSubmit}>
      <div class="columns">
        <Select<string> label="Bus" options={options} value={bus} onChange={setBus} />
        <Input label="Event id" required value={id} onChange={setId} />
      </div>
      <div>
        <button type="submit" class="primary">
          Trace
        </button>
      </div>
    </form>
  );
}

function Results({ bus, id }: { bus: string; id: string }) {
  // A search that has used all its time in vain is too costly to repeat.
  const load = (signal: AbortSignal, previous?: Trace) =>
    previous?.truncated && previous.events.length === 0
      ? Promise.resolve(previous)
      : readTrace(bus, { id }, signal);
  return (
    <Loaded query={useQuery([bus, id], load)}>
      {({ events, recording, truncated }) => (
        <>
          {!recording && (
            <Notice tone="warn">
              This bus records no attempts. To see them, add <code>{'"attempts": {}'}</code> to its settings.
            </Notice>
          )}
          {truncated && (
            <Notice tone="warn">
              Only the newest events and attempts were searched. <code>levee trace --before</code> finds older
              events.
            </Notice>
          )}
          {events.length === 0 && (
            <div class="card">
              <Empty title="No event with this id was found" />
            </div>
          )}
          {events.map((event) => (
            <Outcomes key={`${event.stream} ${event.position.seq}`} bus={bus} event={event} />
          ))}
        </>
      )}
    </Loaded>
  );
}

function Outcomes({ bus, event }: { bus: string; event: TracedEvent }) {
  const { seq, time } = event.position;
  const triggers = Object.entries(event.triggers).map(([name, trigger]) => ({ ...trigger, name }));
  const attempts = triggers
    .flatMap(({ name, attempts }) => attempts.map((attempt) => ({ ...attempt, name })))
    .toSorted((a, b) => Date.parse(a.time) - Date.parse(b.time));
  const columns: Column<Named<TracedTrigger>>[] = [
    { title: "Trigger", cell: ({ name }) => <b>{name}</b> },
    { title: "Outcome", cell: ({ outcome }) => <State name={outcome} /> },
    { title: "Attempts", kind: "number", optional: true, cell: ({ attempts }) => count(attempts.length) },
    { title: "Sink", kind: "fill", cell: ({ sink }) => <Clipped mono value={sink} /> },
    {
      title: "Actions",
      kind: "actions",
      cell: (trigger) => (
        <Action
          kind="small"
          label={`Send again to ${trigger.name}`}
          refusal={refusal(event, trigger)}
          dialog={<ResendDialog bus={bus} event={event} trigger={trigger} />}
        >
          Send again
        </Action>
      ),
    },
  ];
  return (
    <>
      <Card
        title={`${event.type ?? "A removed event"} from ${event.source}`}
        actions={
          <>
            <Time value={time} />
            {event.type && <a href={href(["messages", event.stream], { from: seq, seq })}>Show the event</a>}
          </>
        }
      >
        {triggers.length > 0 ? (
          <Table label="Outcomes" columns={columns} rows={triggers} rowKey={({ name }) => name} />
        ) : (
          <Empty title="No triggers" />
        )}
      </Card>
      {attempts.length > 0 && (
        <Card title="Attempts">
          <Table
            label="Attempts"
            columns={ATTEMPT_COLUMNS}
            rows={attempts}
            rowKey={({ name, time }) => `${name} ${time}`}
          />
        </Card>
      )}
    </>
  );
}

function refusal({ type }: TracedEvent, { outcome, attempts }: TracedTrigger): string | undefined {
  if (type === undefined) return "The event is no longer stored.";
  return outcome === "waiting" || (outcome === "filtered" && attempts.length === 0)
    ? STATES[outcome][2]
    : undefined;
}

function State({ name }: { name: keyof typeof STATES }) {
  const [tone, text, title] = STATES[name];
  return (
    <Badge tone={tone} title={title}>
      {text}
    </Badge>
  );
}

function ResendDialog({
  bus,
  event,
  trigger,
}: {
  bus: string;
  event: TracedEvent;
  trigger: Named<TracedTrigger>;
}) {
  const send = async () => {
    const { duplicate } = await resend(bus, trigger.name, event);
    return `Trigger ${trigger.name} ${duplicate ? "has not finished the event yet" : "sends the event again"}.`;
  };
  return (
    <FormDialog title={`Send again to ${trigger.name}`} submit="Send" action={send}>
      <p>
        The event goes to <Text value={trigger.sink} /> with the same id and new retries. No other trigger or
        consumer gets it.
      </p>
    </FormDialog>
  );
}

/** Evaluates trigger filters on the server, against a sample event and the newest events of a bus. */

import { useState } from "preact/hooks";

import { post } from "../../api/client";
import { listBuses } from "../../api/gateway";
import { type Message, scan } from "../../api/messages";
import { useSession } from "../../api/session";
import { useSubmit } from "../../components/Dialog";
import { Input, Select } from "../../components/Field";
import { Badge, Card } from "../../components/Page";
import { Empty, Notice } from "../../components/States";
import { type Column, Table } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { parseJson, toJson } from "../../lib/json";
import { asError, useQuery } from "../../lib/query";
import { href, replaceParams, useRoute } from "../../lib/router";
import { Preview } from "../messages/Payload";

const RECENT_EVENTS = 20;
const SAMPLE_FILTERS = `[
  {"prefix": {"type": "order."}},
  {"data": {"total": [{"numeric": [">", 100]}]}}
]`;
const SAMPLE_EVENT = toJson(
  { specversion: "1.0", id: "1", source: "/shop", type: "order.created", data: { total: 250 } },
  2,
);

interface Verdict {
  isMatch: boolean;
  /** Missing for the sample event. */
  stored?: { stream: string; message: Message };
}

const COLUMNS: Column<Verdict>[] = [
  {
    title: "Result",
    cell: ({ isMatch }) => (
      <Badge tone={isMatch ? "good" : "neutral"}>{isMatch ? "Match" : "No match"}</Badge>
    ),
  },
  {
    title: "Sequence",
    cell: ({ stored }) =>
      stored && (
        <a href={href(["messages", stored.stream], { from: stored.message.seq, seq: stored.message.seq })}>
          {String(stored.message.seq)}
        </a>
      ),
  },
  {
    title: "Subject",
    optional: true,
    cell: ({ stored }) => <Clipped mono value={stored?.message.subject ?? ""} />,
  },
  { title: "Data", kind: "fill", cell: ({ stored }) => stored && <Preview message={stored.message} /> },
];

export function FilterTester() {
  const { gateway } = useSession();
  const { params } = useRoute();
  const [filters, setFilters] = useState(params.filters ?? SAMPLE_FILTERS);
  const [event, setEvent] = useState(params.event ?? SAMPLE_EVENT);
  const [subject, setSubject] = useState(params.subject ?? "");
  const [busName, setBusName] = useState(params.bus ?? "");
  const [verdicts, setVerdicts] = useState<Verdict[]>();
  const buses =
    useQuery([], (signal) => (gateway ? listBuses(signal) : Promise.resolve([])), { everyMs: "once" }).data ??
    [];

  const { onSubmit, isBusy, error } = useSubmit(async () => {
    setVerdicts(undefined);
    replaceParams({ filters, bus: busName, event: busName ? undefined : event, subject });
    const list = [readJson("The filters", filters)].flat();
    const bus = buses.find(({ name }) => name === busName);
    if (busName && !bus) throw new Error(`There is no bus ${busName}.`);
    setVerdicts(
      await (bus
        ? testBus(list, bus.stream)
        : testSample(list, readJson("The event", event), subject.trim())),
    );
  });
  // A result is shown only beside the input that produced it.
  const edit = (set: (text: string) => void) => (text: string) => {
    set(text);
    setVerdicts(undefined);
  };
  const sources = {
    "": "A sample event",
    ...Object.fromEntries(buses.map(({ name }) => [name, `The newest events of ${name}`])),
  };

  return (
    <>
      <form class="card card-body" aria-label="Filter tester" onSubmit={onSubmit}>
        <div class="columns">
          <Input
            label="Filters"
            rows={11}
            hint="All must match. Dialects: exact, prefix, suffix, all, any, not, cesql, subject and data."
            value={filters}
            onChange={edit(setFilters)}
          />
          <div class="stack">
            <Select<string>
              label="Test against"
              options={sources}
              value={busName}
              onChange={edit(setBusName)}
            />
            {!busName && (
              <>
                <Input label="Event" rows={9} value={event} onChange={edit(setEvent)} />
                <Input
                  label="Subject"
                  placeholder="only for subject filters"
                  value={subject}
                  onChange={edit(setSubject)}
                />
              </>
            )}
          </div>
        </div>
        <div>
          <button type="submit" class="primary" aria-busy={isBusy}>
            Test
          </button>
        </div>
        {error && <Notice tone="bad">{error.message}</Notice>}
      </form>
      <div role="status" aria-label="Result">
        {verdicts && <Verdicts verdicts={verdicts} />}
      </div>
    </>
  );
}

function Verdicts({ verdicts }: { verdicts: Verdict[] }) {
  const [first] = verdicts;
  if (!first) return <Empty title="The bus has no events" />;
  if (!first.stored)
    return (
      <Notice tone={first.isMatch ? "good" : "warn"}>
        {first.isMatch ? "The event matches." : "The event does not match."}
      </Notice>
    );
  return (
    <Card title={`${verdicts.filter(({ isMatch }) => isMatch).length} of ${verdicts.length} events match`}>
      <Table
        label="Tested events"
        columns={COLUMNS}
        rows={verdicts}
        rowKey={({ stored }) => String(stored?.message.seq)}
      />
    </Card>
  );
}

async function testSample(filters: unknown[], event: unknown, subject: string): Promise<Verdict[]> {
  const matches = await evaluate(filters, [{ event, subject }]);
  return matches.map((isMatch) => ({ isMatch }));
}

async function testBus(filters: unknown[], stream: string): Promise<Verdict[]> {
  const page = await scan({ stream, direction: "backward", limit: RECENT_EVENTS });
  const events = page.messages.filter(({ event }) => event);
  const matches = await evaluate(
    filters,
    events.map(({ event, subject }) => ({ event, subject })),
  );
  return events.map((message, at) => ({ isMatch: matches[at] === true, stored: { stream, message } }));
}

async function evaluate(
  filters: unknown[],
  events: { event: unknown; subject: string }[],
): Promise<boolean[]> {
  return (await post<{ matches: boolean[] }>("filter", { filters, events })).matches;
}

function readJson(label: string, text: string): unknown {
  try {
    return parseJson(text);
  } catch (error) {
    throw new Error(`${label} must be JSON: ${asError(error).message}`, { cause: error });
  }
}

/** Redriving dead letters, with one result for each. */

import { useState } from "preact/hooks";

import { post } from "../../api/client";
import type { Message } from "../../api/messages";
import { storingStream } from "../../api/streams";
import { FormDialog } from "../../components/Dialog";
import { Select } from "../../components/Field";
import { type Column, Table } from "../../components/Table";
import { Text } from "../../components/Text";
import { plural } from "../../lib/format";
import type { Int } from "../../lib/json";
import { refresh } from "../../lib/query";

const DESTINATIONS = {
  failed_consumer: "The consumer that failed",
  subject: "Every consumer of the subject",
};
const HINTS = {
  failed_consumer:
    "It gets the stored original again. Dead letters of work queues and connectors are published.",
  subject:
    "The message is published again, so consumers that have processed it get it a second time. A trigger gets its original instead.",
};
const OUTCOMES = {
  redriven: "Redriven",
  duplicate: "Already redriven",
  skipped: "Not redriven",
  failed: "Failed",
};

interface Result {
  seq: Int;
  outcome: keyof typeof OUTCOMES;
  reason?: string | null;
  kept?: string;
  published_to_bus?: true;
}

export function nameOf({ seq, partition }: Pick<Message, "seq" | "partition">): string {
  return partition === undefined ? String(seq) : `${seq} of partition ${partition}`;
}

function isSent(result: Result | undefined): boolean {
  return result?.outcome === "redriven" || result?.outcome === "duplicate";
}

export function RedriveDialog({ stream, letters }: { stream: string; letters: Message[] }) {
  const [to, setTo] = useState<keyof typeof DESTINATIONS>("failed_consumer");
  const [results, setResults] = useState<ReadonlyMap<string, Result>>(new Map());
  // The oldest first, which keeps their order.
  const ordered = letters.toSorted(
    (a, b) => (a.partition ?? 0) - (b.partition ?? 0) || (a.seq < b.seq ? -1 : 1),
  );
  const redrive = async () => {
    const known = new Map(results);
    const unsent = () => ordered.filter((letter) => !isSent(known.get(nameOf(letter))));
    for (const [partition, group] of Map.groupBy(unsent(), ({ partition }) => partition)) {
      const request = { stream: storingStream(stream, partition), to, seqs: group.map(({ seq }) => seq) };
      const response = await post<{ results: Result[] }>("redrive", request);
      for (const result of response.results) known.set(nameOf({ seq: result.seq, partition }), result);
      setResults(new Map(known));
    }
    if (unsent().length === 0) return summary([...known.values()]);
    refresh();
    throw new Error(
      `Not redriven: ${unsent().length} of ${letters.length}. Another attempt sends only those.`,
    );
  };
  const columns: Column<Message>[] = [
    { title: "Dead letter", cell: nameOf },
    {
      title: "Result",
      kind: "fill",
      cell: (letter) => (
        <div class="wrapped">
          <Text value={describe(results.get(nameOf(letter)))} />
        </div>
      ),
    },
  ];
  return (
    <FormDialog title={`Redrive ${plural(letters.length, "dead letter")}`} submit="Redrive" action={redrive}>
      <Select label="Send to" hint={HINTS[to]} options={DESTINATIONS} value={to} onChange={setTo} />
      <p>
        Each is then deleted here, unless its stream's limits could still remove the unfinished original. If
        it fails again, it returns as a new dead letter.
      </p>
      {results.size > 0 && <Table label="Results" columns={columns} rows={ordered} rowKey={nameOf} />}
    </FormDialog>
  );
}

function describe(result: Result | undefined): string {
  if (!result) return "Not tried";
  const { outcome, reason, kept } = result;
  return `${OUTCOMES[outcome]}${reason ? `: ${reason}` : ""}${kept ? `, and kept here: ${kept}` : ""}`;
}

function summary(results: Result[]): string {
  const count = (isCounted: (result: Result) => unknown) => results.filter(isCounted).length;
  const redriven = count(({ outcome }) => outcome === "redriven");
  const earlier = results.length - redriven;
  const published = count(({ published_to_bus }) => published_to_bus);
  const kept = count(({ kept }) => kept);
  return [
    redriven > 0 && `Redrove ${plural(redriven, "dead letter")}.`,
    earlier > 0 && `Already redriven, and not sent again: ${earlier}.`,
    published > 0 && `Published to the bus again, for its Kafka groups and subscribers too: ${published}.`,
    kept > 0 && `Kept here: ${kept}. Another redrive deletes those that are recorded as finished.`,
  ]
    .filter(Boolean)
    .join(" ");
}

/** The dead letters of triggers and consumers, and redriving them. */

import { useState } from "preact/hooks";

import { post } from "../../api/client";
import { header, type Message } from "../../api/messages";
import { Action } from "../../components/Action";
import { FormDialog } from "../../components/Dialog";
import { Select } from "../../components/Field";
import { Card } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { StreamPicker } from "../../components/StreamPicker";
import { type Column, Table } from "../../components/Table";
import { Clipped, Time } from "../../components/Text";
import { fromBase64, toText } from "../../lib/bytes";
import { NONE, plural } from "../../lib/format";
import type { Int } from "../../lib/json";
import { refresh } from "../../lib/query";
import { href, hrefWith, useRoute } from "../../lib/router";
import { MessagePanel } from "../messages/MessagePanel";
import { SlicePager, useSlice } from "../messages/paging";

const POLL_MS = 5_000;

const DESTINATIONS = {
  failed_consumer: "The consumer that failed",
  subject: "Every consumer of the subject",
};
const HINTS = {
  failed_consumer:
    "It gets the stored original again. Dead letters of work queues, triggers and connectors are published.",
  subject: "The message is published again, so consumers that have processed it get it a second time.",
};

interface Outcome {
  seq: Int;
  outcome: "redriven" | "duplicate" | "skipped" | "failed";
  reason?: string | null;
}

export function DeadLetters({ stream }: { stream: string | undefined }) {
  if (stream !== undefined) return <Letters stream={stream} />;
  return (
    <StreamPicker
      label="Dead-letter streams"
      kind="dead"
      link={(name) => href(["events", "dead", name])}
      empty={
        <Empty title="No dead-letter streams">
          Triggers store the events that they cannot deliver in one, and so do consumers with{" "}
          <code>levee.dead_letter</code>.
        </Empty>
      }
    />
  );
}

function Letters({ stream }: { stream: string }) {
  const selected = useRoute().params.seq;
  const query = useSlice(stream, undefined, POLL_MS);
  const seqs = query.data?.messages.map(({ seq }) => seq) ?? [];
  const columns: Column<Message>[] = [
    { title: "Sequence", cell: ({ seq }) => <a href={hrefWith({ seq })}>{String(seq)}</a> },
    { title: "Failed", optional: true, cell: ({ time }) => <Time relative value={time} /> },
    {
      title: "Original subject",
      optional: true,
      cell: (letter) => <Clipped mono value={header(letter, "Levee-Dead-Subject") ?? NONE} />,
    },
    {
      title: "Consumer",
      optional: true,
      cell: (letter) => <Clipped value={header(letter, "Levee-Dead-Consumer") ?? NONE} />,
    },
    { title: "Reason", kind: "fill", cell: (letter) => <Clipped value={reason(letter)} /> },
    {
      title: "Deliveries",
      kind: "number",
      optional: true,
      cell: (letter) => <Clipped value={header(letter, "Levee-Dead-Deliveries") ?? NONE} />,
    },
    {
      title: "Actions",
      kind: "actions",
      cell: ({ seq }) => (
        <Action kind="small" label={`Redrive ${seq}`} dialog={<RedriveDialog stream={stream} seqs={[seq]} />}>
          Redrive
        </Action>
      ),
    },
  ];
  return (
    <div class="split">
      <Card
        title={stream}
        actions={
          seqs.length > 1 && (
            <Action
              kind="small"
              dialog={<RedriveDialog stream={stream} seqs={seqs} />}
            >{`Redrive these ${seqs.length}`}</Action>
          )
        }
      >
        <Loaded query={query}>
          {(slice) => (
            <>
              {slice.messages.length > 0 ? (
                <Table
                  label="Dead letters"
                  columns={columns}
                  rows={slice.messages}
                  rowKey={({ seq }) => String(seq)}
                  isSelected={({ seq }) => String(seq) === selected}
                />
              ) : (
                <Empty title="No dead letters" />
              )}
              <SlicePager slice={slice} />
            </>
          )}
        </Loaded>
      </Card>
      {selected !== undefined && <MessagePanel stream={stream} seq={selected} />}
    </div>
  );
}

function reason(letter: Message): string {
  const code = header(letter, "ce-knativeerrorcode");
  const status = sinkError(letter) ?? (code && `status ${code}`);
  const parts = [header(letter, "Levee-Dead-Reason"), header(letter, "Levee-Dead-Detail"), status];
  return parts.filter(Boolean).join(", ") || NONE;
}

/** A trigger records its error, or the sink's response, in Base64. */
function sinkError({ event }: Message): string | undefined {
  if (typeof event?.knativeerrordata !== "string") return undefined;
  try {
    return toText(fromBase64(event.knativeerrordata));
  } catch {
    return undefined;
  }
}

function RedriveDialog({ stream, seqs }: { stream: string; seqs: Int[] }) {
  const [to, setTo] = useState<keyof typeof DESTINATIONS>("failed_consumer");
  const redrive = async () => {
    // The oldest first, which keeps their order.
    const request = { stream, to, seqs: seqs.toSorted((a, b) => (a < b ? -1 : 1)) };
    const { results } = await post<{ results: Outcome[] }>("redrive", request);
    const [left] = results.filter(({ outcome }) => outcome === "skipped" || outcome === "failed");
    const moved = results.filter(({ outcome }) => outcome === "redriven" || outcome === "duplicate").length;
    const done = `Redrove ${plural(moved, "dead letter")}.`;
    if (!left) return done;
    refresh();
    throw new Error(
      `${done} Not redriven: ${seqs.length - moved}. Letter ${left.seq}: ${left.reason ?? "no reason given"}`,
    );
  };
  return (
    <FormDialog title={`Redrive ${plural(seqs.length, "dead letter")}`} submit="Redrive" action={redrive}>
      <Select label="Send to" hint={HINTS[to]} options={DESTINATIONS} value={to} onChange={setTo} />
      <p>Each is then deleted here. If it fails again, it returns as a new dead letter.</p>
    </FormDialog>
  );
}

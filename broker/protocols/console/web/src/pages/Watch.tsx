/** The messages of core subjects, as they are published. The URL has the subject, but opening it does not subscribe. */

import { useEffect, useState } from "preact/hooks";

import { writeRefusal } from "../api/access";
import { get, post } from "../api/client";
import { hasStatus, NetworkError } from "../api/http";
import type { Message } from "../api/messages";
import { sendInSession, useSession } from "../api/session";
import { Input } from "../components/Field";
import { Badge, Page } from "../components/Page";
import { Panel } from "../components/Panel";
import { Empty, Notice } from "../components/States";
import { type Column, Table } from "../components/Table";
import { Clipped, Time } from "../components/Text";
import { bytes, count, plural } from "../lib/format";
import { asError, pause } from "../lib/query";
import { hrefWith, replaceParams, useRoute } from "../lib/router";
import { ExportButton } from "./messages/ExportButton";
import { MessageDetails } from "./messages/MessagePanel";
import { Preview } from "./messages/Payload";

const KEPT_MAX = 200;
const POLL_PAUSE_MS = 300;
const RETRY_MS = 1_000;

interface Arrivals {
  messages: Message[];
  received: number;
  skipped: number;
}

interface Watched {
  /** The newest first. Their `seq` counts from the start of the watch. */
  messages: Message[];
  received: number;
  skipped: number;
  isSubscribed: boolean;
  /** The subscription ended and was made again, so an unknown number of messages is missing. */
  hasGap: boolean;
}

const NOTHING: Watched = { messages: [], received: 0, skipped: 0, isSubscribed: false, hasGap: false };

const COLUMNS: Column<Message>[] = [
  { title: "Number", cell: ({ seq }) => <a href={hrefWith({ number: seq })}>{String(seq)}</a> },
  {
    title: "Time",
    optional: true,
    cell: ({ time }) => (
      <span class="muted">
        <Time value={time} />
      </span>
    ),
  },
  { title: "Subject", cell: ({ subject }) => <Clipped mono value={subject} /> },
  {
    title: "Payload",
    kind: "fill",
    cell: (message) => <Preview message={message} href={hrefWith({ number: message.seq })} />,
  },
  { title: "Size", kind: "number", optional: true, cell: ({ size }) => bytes(size) },
];

export function Watch() {
  const { subject: linked = "", number } = useRoute().params;
  const refusal = writeRefusal(useSession());
  const [draft, setDraft] = useState(linked);
  const [subject, setSubject] = useState<string>();
  const [watched, setWatched] = useState<Watched>();
  const [error, setError] = useState<Error>();

  useEffect(() => {
    if (subject === undefined) return undefined;
    const controller = new AbortController();
    watch(subject, setWatched, controller.signal).catch((thrown: unknown) => {
      if (controller.signal.aborted) return;
      setError(asError(thrown));
      setSubject(undefined);
    });
    return () => controller.abort();
  }, [subject]);

  // The selected message stays open after newer ones have displaced it.
  const [kept, setKept] = useState<Message>();
  const isSelected = (message: Message | undefined) => String(message?.seq) === number;
  const selected = watched?.messages.find(isSelected) ?? (isSelected(kept) ? kept : undefined);
  useEffect(() => setKept(selected), [selected]);

  const isRunning = subject !== undefined;
  const toggle = (event: Event) => {
    event.preventDefault();
    setSubject(isRunning ? undefined : draft.trim());
    if (isRunning) return;
    setError(undefined);
    setWatched(undefined);
    replaceParams({ subject: draft.trim(), number: undefined });
  };
  return (
    <Page title="Watch">
      <form class="toolbar" aria-label="Watch" onSubmit={toggle}>
        <Input
          label="Subject"
          placeholder="orders.>"
          required
          disabled={isRunning}
          value={draft}
          onChange={setDraft}
        />
        <button type="submit" class={isRunning ? undefined : "primary"} disabled={!isRunning && !!refusal}>
          {isRunning ? "Stop" : "Start"}
        </button>
      </form>
      {error && <Notice tone="bad">{error.message}</Notice>}
      <div class="split">
        <div class="card">
          {watched ? (
            <Results watched={watched} isRunning={isRunning} isSelected={isSelected} />
          ) : (
            <Empty title={refusal ?? "See what is published, with or without a stream"}>
              A watch is a real subscription. Requests to its subjects time out instead of failing with “no
              responders”, and watching a push consumer’s deliver subject starts its deliveries.
            </Empty>
          )}
        </div>
        {selected && (
          <Panel title={`Message ${selected.seq}`} close={{ number: undefined }}>
            <MessageDetails message={selected} fileName={`message-${selected.seq}`} />
          </Panel>
        )}
      </div>
    </Page>
  );
}

function Results({
  watched: { messages, received, skipped, isSubscribed, hasGap },
  isRunning,
  isSelected,
}: {
  watched: Watched;
  isRunning: boolean;
  isSelected: (message: Message) => boolean;
}) {
  return (
    <>
      <header>
        {isRunning ? (
          <Badge tone={isSubscribed ? "good" : "warn"}>{isSubscribed ? "Live" : "Interrupted"}</Badge>
        ) : (
          <Badge>Stopped</Badge>
        )}
        <small>
          Received {plural(received, "message")}.{received > KEPT_MAX && ` Showing the newest ${KEPT_MAX}.`}
          {skipped > 0 && ` ${count(skipped)} came too fast to be shown.`}
          {hasGap && " The subscription was interrupted, so some may be missing."}
        </small>
        <div class="actions">
          <ExportButton messages={messages} />
        </div>
      </header>
      {messages.length > 0 ? (
        <Table
          label="Messages"
          columns={COLUMNS}
          rows={messages}
          rowKey={({ seq }) => String(seq)}
          isSelected={isSelected}
        />
      ) : (
        <Empty title={isRunning ? "Waiting for messages" : "No message was published"} />
      )}
    </>
  );
}

/** Runs until it is aborted or refused. It subscribes again after a restart of the server, or after the tab was suspended. */
async function watch(
  subject: string,
  report: (watched: Watched) => void,
  signal: AbortSignal,
): Promise<void> {
  let watched = NOTHING;
  let current: { id: string; after: number } | undefined;
  const end = () => {
    const params = { id: current?.id };
    // If this fails, the server ends the watch a few seconds later.
    if (current) sendInSession("DELETE", "watch", { params, keepalive: true }).catch(() => undefined);
  };
  addEventListener("pagehide", end);
  try {
    while (!signal.aborted) {
      try {
        if (current) {
          const { messages, received, skipped } = await get<Arrivals>("watch", current, signal);
          const earlier = watched.received - current.after;
          const renumbered = messages.map((message) => ({ ...message, seq: earlier + Number(message.seq) }));
          current.after = received;
          watched = {
            ...watched,
            messages: [...renumbered.toReversed(), ...watched.messages].slice(0, KEPT_MAX),
            received: earlier + received,
            skipped: watched.skipped + skipped,
          };
        } else {
          // It is not aborted, because only its response tells which watch to end.
          current = { ...(await post<{ id: string }>("watch", { subject })), after: 0 };
          signal.throwIfAborted();
        }
        report((watched = { ...watched, isSubscribed: true }));
        await pause(POLL_PAUSE_MS, signal);
      } catch (error) {
        const hasEnded = current !== undefined && hasStatus(error, 404);
        const isPassing = error instanceof NetworkError || hasStatus(error, 429) || hasStatus(error, 503);
        if (watched === NOTHING || !(hasEnded || isPassing)) throw error;
        if (hasEnded) current = undefined;
        report((watched = { ...watched, isSubscribed: false, hasGap: watched.hasGap || hasEnded }));
        await pause(RETRY_MS, signal);
      }
    }
  } finally {
    removeEventListener("pagehide", end);
    end();
  }
}

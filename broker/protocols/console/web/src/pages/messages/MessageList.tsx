/** The table of messages: a page of them, or the newest as they arrive. */

import { get } from "../../api/client";
import { hasMore, type Message, type MessagePage, scan, type Selection } from "../../api/messages";
import { Badge } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { type Column, PAGE_ROWS, Table } from "../../components/Table";
import { Clipped, Time } from "../../components/Text";
import { bytes } from "../../lib/format";
import { pause, useQuery } from "../../lib/query";
import { hrefWith, useRoute } from "../../lib/router";
import { ExportButton } from "./ExportButton";
import { Key } from "./Key";
import { LeftOut, SlicePager, useSlice } from "./paging";
import { Preview } from "./Payload";

const LIVE_PAUSE_MS = 400;
/** Following a partitioned stream reads its newest page again each time. */
const MERGED_LIVE_PAUSE_MS = 600;

function link({ seq, partition }: Message): string {
  return hrefWith({ seq, partition });
}

/** The columns that identify messages like this one. */
function identity(first: Message | undefined): Column<Message>[] {
  if (first?.offset === undefined) return [SEQUENCE];
  return first.partition === undefined ? RECORD : [PARTITION, ...RECORD];
}

export const PARTITION: Column<Message> = { title: "Partition", cell: ({ partition }) => partition };
export const SEQUENCE: Column<Message> = {
  title: "Sequence",
  cell: (message) => <a href={link(message)}>{String(message.seq)}</a>,
};

const RECORD: Column<Message>[] = [
  { title: "Offset", cell: (message) => <a href={link(message)}>{String(message.offset)}</a> },
  { title: "Key", cell: ({ key }) => <Key value={key} /> },
];

const content = (hasKeys: boolean): Column<Message>[] => [
  {
    title: "Time",
    optional: true,
    cell: ({ time }) => (
      <span class="muted">
        <Time value={time} />
      </span>
    ),
  },
  { title: "Subject", optional: hasKeys, cell: ({ subject }) => <Clipped mono value={subject} /> },
  {
    title: "Payload",
    kind: "fill",
    cell: (message) => <Preview message={message} href={link(message)} />,
  },
  { title: "Size", kind: "number", optional: true, cell: ({ size }) => bytes(size) },
];

export function MessageTable({
  messages,
  label = "Messages",
  columns = [...identity(messages[0]), ...content(messages[0]?.offset !== undefined)],
}: {
  messages: Message[];
  label?: string;
  columns?: Column<Message>[];
}) {
  const selected = useRoute().params;
  return (
    <Table
      label={label}
      columns={columns}
      rows={messages}
      rowKey={({ seq, partition }) => `${partition} ${seq}`}
      isSelected={({ seq, partition }) =>
        String(seq) === selected.seq && partition?.toString() === selected.partition
      }
    />
  );
}

export function MessageList({ selection }: { selection: Selection }) {
  const { stream, subject } = selection;
  const { from, before } = useRoute().params;
  const isFiltered = (subject ?? from ?? before) !== undefined;
  return (
    <Loaded query={useSlice(selection, "once")}>
      {(slice) => (
        <>
          <LeftOut partitions={slice.unavailable} />
          {slice.messages.length > 0 ? (
            <MessageTable messages={slice.messages} />
          ) : (
            <Empty title={isFiltered ? "No matching messages in this range" : "No messages to read"} />
          )}
          <SlicePager slice={slice}>
            <ExportButton messages={slice.messages} stream={stream} />
          </SlicePager>
        </>
      )}
    </Loaded>
  );
}

export function LiveList({ selection }: { selection: Selection }) {
  const { stream, subject } = selection;
  const query = useQuery<Tail>([stream, subject], (signal, tail) => follow(selection, tail, signal), {
    everyMs: LIVE_PAUSE_MS,
  });
  return (
    <Loaded query={query}>
      {({ messages, unavailable }) => (
        <>
          <header>
            <Badge tone={query.error ? "warn" : "good"}>{query.error ? "Interrupted" : "Live"}</Badge>
            <small>The newest {PAGE_ROWS} messages.</small>
            <div class="actions">
              <ExportButton messages={messages} stream={stream} />
            </div>
          </header>
          <LeftOut partitions={unavailable} />
          {messages.length > 0 ? (
            <MessageTable messages={messages} />
          ) : (
            <Empty title="Waiting for messages" />
          )}
        </>
      )}
    </Loaded>
  );
}

interface Tail {
  /** The newest first. */
  messages: Message[];
  /** A partitioned stream has none. */
  next?: bigint;
  unavailable?: number[];
}

/** Waits for messages after the tail. If more than a page has arrived it skips to the end, so it never falls behind. */
async function follow(selection: Selection, tail: Tail | undefined, signal: AbortSignal): Promise<Tail> {
  if (tail && tail.next === undefined) await pause(MERGED_LIVE_PAUSE_MS, signal);
  if (tail?.next !== undefined) {
    const page = await get<MessagePage>(
      "messages",
      { ...selection, from: tail.next, limit: PAGE_ROWS, wait: "true" },
      signal,
    );
    const wasRecreated = BigInt(page.last_seq) + 1n < tail.next;
    if (!wasRecreated && !hasMore(page)) {
      const kept = tail.messages.filter(({ seq }) => seq >= page.first_seq);
      return {
        messages: [...page.messages.toReversed(), ...kept].slice(0, PAGE_ROWS),
        next: BigInt(page.next),
      };
    }
  }
  const page = await scan({ ...selection, direction: "backward", limit: PAGE_ROWS }, signal);
  const { messages } = page;
  return "partitions" in page
    ? { messages, unavailable: page.unavailable }
    : { messages, next: BigInt(page.last_seq) + 1n };
}

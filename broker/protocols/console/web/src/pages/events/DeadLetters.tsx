/** The dead letters of triggers and consumers. */

import { readRefusal } from "../../api/access";
import { header, type Message, type Selection } from "../../api/messages";
import { useSession } from "../../api/session";
import { storingStream } from "../../api/streams";
import { Action } from "../../components/Action";
import { Search } from "../../components/Field";
import { Card } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { StreamPicker } from "../../components/StreamPicker";
import type { Column } from "../../components/Table";
import { Clipped, Text, Time } from "../../components/Text";
import { fromBase64, toText } from "../../lib/bytes";
import { NONE } from "../../lib/format";
import { href, hrefWith, useRoute } from "../../lib/router";
import { MessageTable, PARTITION, SEQUENCE } from "../messages/MessageList";
import { MessagePanel } from "../messages/MessagePanel";
import { LeftOut, SlicePager, useSlice } from "../messages/paging";
import { nameOf, RedriveDialog } from "./RedriveDialog";

const POLL_MS = 5_000;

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
  const { seq, partition, account, dead_stream, dead_consumer, q } = useRoute().params;
  const refusal = readRefusal(useSession(), account);
  if (refusal) return <Empty title="Not permitted">{refusal}</Empty>;
  return (
    <div class="split">
      <LetterList selection={{ stream, dead_stream, dead_consumer, dead_subject: q }} />
      {seq !== undefined && <MessagePanel stream={storingStream(stream, partition)} seq={seq} />}
    </div>
  );
}

function LetterList({ selection }: { selection: Selection }) {
  const { stream, dead_stream, dead_consumer, dead_subject } = selection;
  const query = useSlice(selection, POLL_MS);
  const letters = query.data?.messages ?? [];
  const columns: Column<Message>[] = [
    ...(letters[0]?.partition === undefined ? [] : [PARTITION]),
    SEQUENCE,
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
      cell: (letter) => (
        <Action
          kind="small"
          label={`Redrive ${nameOf(letter)}`}
          dialog={<RedriveDialog stream={stream} letters={[letter]} />}
        >
          Redrive
        </Action>
      ),
    },
  ];
  return (
    <Card
      title={stream}
      actions={
        <>
          <Search label="Subject filter" />
          {letters.length > 1 && (
            <Action
              kind="small"
              dialog={<RedriveDialog stream={stream} letters={letters} />}
            >{`Redrive these ${letters.length}`}</Action>
          )}
        </>
      }
    >
      {dead_stream && dead_consumer && (
        <header>
          <span>
            Only those of the consumer{" "}
            <b>
              <Text value={dead_consumer} />
            </b>{" "}
            of <Text value={dead_stream} />.
          </span>
          <a
            href={hrefWith({
              dead_stream: undefined,
              dead_consumer: undefined,
              from: undefined,
              before: undefined,
            })}
          >
            Show all
          </a>
        </header>
      )}
      <Loaded query={query}>
        {(slice) => (
          <>
            <LeftOut partitions={slice.unavailable} />
            {slice.messages.length > 0 ? (
              <MessageTable label="Dead letters" columns={columns} messages={slice.messages} />
            ) : (
              <Empty title={dead_subject ? "No dead letters match" : "No dead letters"} />
            )}
            <SlicePager slice={slice} />
          </>
        )}
      </Loaded>
    </Card>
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

import { get } from "../../api/client";
import type { Message, Selection } from "../../api/messages";
import { parsePartition } from "../../api/streams";
import { CopyButton } from "../../components/Code";
import { openDialog } from "../../components/Dialog";
import { Facts } from "../../components/Page";
import { Panel } from "../../components/Panel";
import { Loaded } from "../../components/States";
import { Text, Time } from "../../components/Text";
import { bytes } from "../../lib/format";
import { type Query, useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";
import { Key } from "./Key";
import { Payload } from "./Payload";
import { ReplayDialog } from "./ReplayDialog";

/** A list has only the start of each payload, so the selected message is loaded whole. */
export function useMessage(stream: string, seq: string, keys?: "true"): Query<Message> {
  return useQuery([stream, seq, keys], (signal) => get<Message>("message", { stream, seq, keys }, signal), {
    everyMs: "once",
  });
}

export function MessagePanel({ stream, seq, keys }: Omit<Selection, "subject"> & { seq: string }) {
  const { subject, view, type } = useRoute().params;
  const query = useMessage(stream, seq, keys);
  const partition = parsePartition(stream);
  const unit = partition ? `Partition ${partition.index}, offset` : "Offset";
  const message = query.data;
  const actions = message && (
    <>
      <button
        class="small"
        onClick={() => openDialog(<ReplayDialog stream={stream} seq={message.seq} subject={subject} />)}
      >
        Replay from here
      </button>
      <CopyButton
        label="Copy link"
        text={
          new URL(href(["messages", stream], { subject, from: seq, seq, view, type }), location.href).href
        }
      />
    </>
  );
  return (
    <Panel
      title={keys ? `${unit} ${Number(seq) - 1}` : `Message ${seq}`}
      close={{ seq: undefined, partition: undefined }}
      actions={actions}
    >
      <Loaded query={query}>
        {(message) => <MessageDetails message={message} fileName={`${stream}-${seq}`} />}
      </Loaded>
    </Panel>
  );
}

export function MessageDetails({ message, fileName }: { message: Message; fileName: string }) {
  return (
    <div class="card-body">
      <Facts
        entries={[
          message.offset !== undefined && ["Key", <Key key="key" isWhole value={message.key} />],
          [
            "Subject",
            <code key="subject">
              <Text value={message.subject} />
            </code>,
          ],
          message.reply !== undefined && [
            "Reply to",
            <code key="reply">
              <Text value={message.reply} />
            </code>,
          ],
          ["Time", <Time key="time" value={message.time} />],
          ["Size", bytes(message.size)],
        ]}
      />
      <Payload message={message} fileName={fileName} />
      {message.headers.length > 0 && (
        <>
          <h3>Headers</h3>
          <Facts
            entries={message.headers.map(([name, value]) => [
              name,
              <code key={name}>
                <Text value={value} />
              </code>,
            ])}
          />
        </>
      )}
    </div>
  );
}

import { get } from "../../api/client";
import type { Message } from "../../api/messages";
import { CopyButton } from "../../components/Code";
import { openDialog } from "../../components/Dialog";
import { Facts } from "../../components/Page";
import { Panel } from "../../components/Panel";
import { Loaded } from "../../components/States";
import { Text, Time } from "../../components/Text";
import { bytes } from "../../lib/format";
import { type Query, useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";
import { Payload } from "./Payload";
import { ReplayDialog } from "./ReplayDialog";

/** A list has only the start of each payload, so the selected message is loaded whole. */
export function useMessage(stream: string, seq: string): Query<Message> {
  return useQuery([stream, seq], (signal) => get<Message>("message", { stream, seq }, signal), {
    everyMs: "once",
  });
}

export function MessagePanel({ stream, seq }: { stream: string; seq: string }) {
  const { subject, view, type, partition } = useRoute().params;
  const query = useMessage(stream, seq);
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
      title={partition === undefined ? `Message ${seq}` : `Partition ${partition}, offset ${Number(seq) - 1}`}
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

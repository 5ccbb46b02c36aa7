import { find } from "../../api/client";
import { useSession } from "../../api/session";
import { type Consumer, streamLink, subjectsOf } from "../../api/streams";
import { Action } from "../../components/Action";
import { Card, Facts, Figures, Page } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { Text, Time } from "../../components/Text";
import { count, isTime, NONE, seconds } from "../../lib/format";
import { useQuery } from "../../lib/query";
import { href, useRoute } from "../../lib/router";
import { HeldBack } from "../kafka/Transactions";
import { ConsumerCharts } from "../streams/history";
import { EditConsumerForm } from "./ConsumerForm";
import { ConsumerSettings } from "./ConsumerSettings";
import { DeleteDialog, PauseDialog, ResumeDialog } from "./dialogs";
import { Lanes, useLanes, waitOf } from "./Lanes";
import { ResetDialog } from "./ResetDialog";
import { ConsumerStatus, OldestUnacked } from "./status";
import { Workers } from "./Workers";

export function ConsumerDetail({ stream, name }: { stream: string; name: string }) {
  const { account } = useRoute().params;
  const query = useQuery([stream, name, account], (signal) =>
    find<Consumer>(
      "consumers",
      { stream, account, search: name, sort: "name" },
      (other) => other.name === name,
      signal,
    ),
  );
  const consumer = query.data === "unknown" ? null : query.data;
  return (
    <Page
      title={name}
      parent={{ title: "Consumers", href: href(["consumers"]) }}
      badges={consumer && <ConsumerStatus consumer={consumer} />}
      actions={consumer && <Actions consumer={consumer} />}
    >
      <Loaded query={query}>
        {(consumer) =>
          consumer === "unknown" ? (
            <Empty title="Unknown">The stream is unavailable, so its consumers are unknown.</Empty>
          ) : consumer ? (
            <Details consumer={consumer} />
          ) : (
            <Empty title="Not found">The stream has no such consumer.</Empty>
          )
        }
      </Loaded>
    </Page>
  );
}

function Actions({ consumer }: { consumer: Consumer }) {
  const { account, paused } = consumer;
  return (
    <>
      <Action
        account={account}
        refusal={consumer.name.startsWith("trigger:") && "Edit its trigger on the Events page."}
        dialog={<EditConsumerForm consumer={consumer} />}
      >
        Edit
      </Action>
      <Action
        account={account}
        dialog={paused ? <ResumeDialog consumer={consumer} /> : <PauseDialog consumer={consumer} />}
      >
        {paused ? "Resume" : "Pause"}
      </Action>
      <Action account={account} dialog={<ResetDialog consumer={consumer} />}>
        Reset
      </Action>
      <Action account={account} dialog={<DeleteDialog consumer={consumer} />}>
        Delete
      </Action>
    </>
  );
}

function Details({ consumer }: { consumer: Consumer }) {
  const session = useSession();
  const { config, stream_name } = consumer;
  const filters = subjectsOf(config);
  const lanes = useLanes(consumer);
  const position = ({ stream_seq, last_active }: Consumer["delivered"]) =>
    stream_seq > 0 ? (
      <>
        #{String(stream_seq)}{" "}
        {isTime(last_active) && (
          <small>
            · <Time relative value={last_active} />
          </small>
        )}
      </>
    ) : (
      NONE
    );
  return (
    <>
      <HeldBack stream={stream_name} />
      <Figures
        entries={[
          ["Lag", count(consumer.lag ?? undefined)],
          ["Lag in time", seconds(consumer.lag_seconds ?? undefined)],
          ["Undelivered", count(consumer.num_pending)],
          ["Unacknowledged", count(consumer.num_ack_pending)],
          ["Redelivered", count(consumer.num_redelivered)],
        ]}
      />
      <Lanes consumer={consumer} query={lanes} />
      <Workers consumer={consumer} />
      <ConsumerCharts consumer={consumer} />
      <div class="columns">
        <Card title="Summary">
          <Facts
            entries={[
              [
                "Stream",
                <a key="stream" href={streamLink(session, consumer.account, stream_name)}>
                  <Text value={stream_name} />
                </a>,
              ],
              [
                "Kind",
                `${config.durable_name ? "durable" : "ephemeral"}, ${config.deliver_subject ? "push" : "pull"}`,
              ],
              [
                "Subjects",
                filters.length ? (
                  <code key="filters">
                    <Text value={filters.join(", ")} />
                  </code>
                ) : (
                  "all"
                ),
              ],
              !!lanes.data && !lanes.error && ["Waits for", waitOf(lanes.data)],
              ["Oldest unacknowledged", <OldestUnacked key="oldest" consumer={consumer} />],
              !consumer.spanning && ["Delivered up to", position(consumer.delivered)],
              !consumer.spanning && ["Acknowledged up to", position(consumer.ack_floor)],
              !config.deliver_subject && [
                "Waiting pull requests",
                consumer.lag === null ? NONE : count(consumer.num_waiting),
              ],
              consumer.paused && ["Paused until", <Time key="until" value={config.pause_until} />],
              ["Created", <Time key="created" value={consumer.created} />],
            ]}
          />
        </Card>
        <ConsumerSettings consumer={consumer} />
      </div>
    </>
  );
}

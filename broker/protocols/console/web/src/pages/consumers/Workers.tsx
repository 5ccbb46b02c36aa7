/** The clients that work on a consumer. */

import { useSession } from "../../api/session";
import type { Consumer } from "../../api/streams";
import { Card } from "../../components/Page";
import { PagedList } from "../../components/PagedList";
import { Empty } from "../../components/States";
import type { Column } from "../../components/Table";
import { Text, Time } from "../../components/Text";
import { ago, isTime } from "../../lib/format";
import { href } from "../../lib/router";
import { type Client, CLIENT, CONNECTED, keyOf, SERVER, USER } from "../Clients";

type Worker = Client & { idle_seconds: number | null };

const IDLE: Column<Worker> = {
  title: "Last pull or ack",
  kind: "number",
  cell: ({ idle_seconds }) => ago(idle_seconds ?? 0),
};

export function Workers({ consumer }: { consumer: Consumer }) {
  const { account, stream_name, name, config } = consumer;
  const { access, cluster } = useSession();
  const note = access === "anonymous" && cluster && (
    <small>These are this server’s clients. Log in for those of the cluster.</small>
  );
  return (
    <Card title="Workers" actions={note}>
      <PagedList<Worker>
        label="Workers"
        route="workers"
        params={{ account, stream: stream_name, consumer: name }}
        columns={[CLIENT, SERVER, USER, CONNECTED, ...(config.deliver_subject ? [] : [IDLE])]}
        rowKey={keyOf}
        empty={<NoneListed consumer={consumer} />}
      />
    </Card>
  );
}

function NoneListed({ consumer: { name, config, has_worker, delivered } }: { consumer: Consumer }) {
  if (name.startsWith("trigger:"))
    return (
      <Empty title="The event gateway works on it">
        The <a href={href(["events"])}>Events</a> page has the status of its trigger.
      </Empty>
    );
  if (config.sourcing) return <Empty title="A mirror or source reads it" />;
  const lastDelivery = isTime(delivered.last_active) && (
    <>
      {" "}
      The last delivery was <Time relative value={delivered.last_active} />.
    </>
  );
  if (has_worker !== false)
    return (
      <Empty title="No worker is known here">
        A worker may have just left, or be connected in another way, such as through a leaf link.
        {lastDelivery}
      </Empty>
    );
  return (
    <Empty title="No worker">
      {config.deliver_subject ? (
        <>
          No client subscribes to{" "}
          <code>
            <Text value={config.deliver_subject} />
          </code>
          .
        </>
      ) : (
        "No connected client pulls from this consumer."
      )}
      {lastDelivery}
    </Empty>
  );
}

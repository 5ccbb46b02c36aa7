/** The consumer groups: all, or those of one topic with their lag in it. */

import { accountParam } from "../../api/access";
import { type Group, sum, type Topic, topicLink } from "../../api/kafka";
import { useSession } from "../../api/session";
import { accountColumn } from "../../components/accountColumn";
import { PagedList } from "../../components/PagedList";
import { Empty } from "../../components/States";
import type { Column } from "../../components/Table";
import { Clipped } from "../../components/Text";
import { count } from "../../lib/format";
import { href } from "../../lib/router";
import { GroupState } from "./Group";

/** Of one group, those with the highest lag. */
const TOPICS_SHOWN_MAX = 5;

const LAG_BY_TOPIC: Column<Group> = {
  title: "Lag by topic",
  kind: "fill",
  optional: true,
  cell: (group) => <LagByTopic group={group} />,
};

export function Groups({ topic }: { topic?: Topic }) {
  const session = useSession();
  const columns: Column<Group>[] = [
    {
      title: "Name",
      kind: topic && "fill",
      cell: ({ account, name }) => (
        <Clipped
          value={name}
          href={href(["kafka", "groups", name], { account: accountParam(session, account) })}
        />
      ),
    },
    ...(topic ? [] : accountColumn<Group>(session)),
    { title: "State", cell: ({ state }) => <GroupState state={state} /> },
    { title: "Protocol", optional: true, cell: ({ protocol }) => protocol },
    { title: "Members", kind: "number", cell: ({ members }) => count(members) },
    { title: "Lag", kind: "number", cell: ({ lag }) => count(sum(Object.values(lag))) },
    ...(topic ? [] : [LAG_BY_TOPIC]),
  ];
  return (
    <PagedList
      label="Consumer groups"
      route="kafka/groups"
      params={{ topic: topic?.name, account: topic?.account }}
      columns={columns}
      rowKey={({ account, name }) => `${account} ${name}`}
      empty={
        <Empty title="No consumer groups">
          A group appears a few seconds after a consumer joins it or commits an offset.
        </Empty>
      }
    />
  );
}

function LagByTopic({ group: { account, lag } }: { group: Group }) {
  const session = useSession();
  const topics = Object.entries(lag).sort(([, one], [, other]) => Number(other) - Number(one));
  return (
    <>
      {topics.slice(0, TOPICS_SHOWN_MAX).map(([topic, offsets]) => (
        <div key={topic}>
          <Clipped value={`${count(offsets)} in ${topic}`} href={topicLink(session, account, topic)} />
        </div>
      ))}
      {topics.length > TOPICS_SHOWN_MAX && <small>and {count(topics.length - TOPICS_SHOWN_MAX)} more</small>}
    </>
  );
}

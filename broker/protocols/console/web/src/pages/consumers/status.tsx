/** What the list and the details both show of a consumer. */

import { accountParam } from "../../api/access";
import { useSession } from "../../api/session";
import { type Consumer, parsePartition, storingStream } from "../../api/streams";
import { Badge } from "../../components/Page";
import { Time } from "../../components/Text";
import { count, NONE, plural } from "../../lib/format";
import { href } from "../../lib/router";
import { deadLettersLink } from "./deadLetters";

/** A consumer counts as behind once its oldest unfinished message is this old. */
const BEHIND_SECONDS = 60;

export function ConsumerStatus({ consumer }: { consumer: Consumer }) {
  const { unread = 0, is_recent } = consumer.losses ?? {};
  return (
    <>
      <Progress consumer={consumer} />{" "}
      {unread > 0 && (
        <Badge
          tone={is_recent ? "warn" : "neutral"}
          title="A limit of the stream removed these messages before they were delivered."
        >
          {`${count(unread)} lost`}
        </Badge>
      )}{" "}
      {!!consumer.exhausted && (
        <Badge
          tone="warn"
          title="These messages have used up their deliveries, and stay in the stream. A reset to a time delivers them again."
        >
          {`${count(consumer.exhausted)} exhausted`}
        </Badge>
      )}{" "}
      <DeadLetterCount consumer={consumer} />
    </>
  );
}

function DeadLetterCount({ consumer }: { consumer: Consumer }) {
  const link = deadLettersLink(useSession(), consumer);
  if (!mayHaveDeadLetters(consumer)) return null;
  const { count = 0, is_exact } = consumer.dead_letters ?? {};
  if (count === 0)
    return (
      <Badge title="Their stream is out of reach, or too large to count here.">Dead letters unknown</Badge>
    );
  const text = `${is_exact ? "" : "At least "}${plural(count, "dead letter")}`;
  return <Badge tone="warn">{link ? <a href={link}>{text}</a> : text}</Badge>;
}

function mayHaveDeadLetters({ dead_letters }: Consumer): boolean {
  return !!dead_letters && (dead_letters.count > 0 || !dead_letters.is_exact);
}

function Progress({ consumer }: { consumer: Consumer }) {
  const { losses, paused, lag, lag_seconds, num_ack_pending, has_worker, config } = consumer;
  const ackLimit = config.max_ack_pending ?? 0;
  if (lag === null) {
    return (
      <Badge tone="warn" title="The leader of its stream has not reported its progress.">
        Unknown
      </Badge>
    );
  }
  if (paused) return <Badge tone="info">Paused</Badge>;
  if (has_worker === false) {
    return (
      <Badge tone={lag > 0 ? "warn" : "neutral"} title="No connected client takes its messages.">
        No worker
      </Badge>
    );
  }
  if (ackLimit > 0 && num_ack_pending >= ackLimit && lag > num_ack_pending) {
    return (
      <Badge
        tone="warn"
        title="It has reached max_ack_pending, and delivers more only after an acknowledgment."
      >
        At ack limit
      </Badge>
    );
  }
  if ((lag_seconds ?? 0) >= BEHIND_SECONDS) return <Badge tone="warn">Behind</Badge>;
  if (lag > 0) return <Badge>Pending</Badge>;
  return losses?.unread || consumer.exhausted || mayHaveDeadLetters(consumer) ? null : (
    <Badge tone="good">Caught up</Badge>
  );
}

export function OldestUnacked({
  consumer: { oldest_unacked, account, stream_name },
}: {
  consumer: Consumer;
}) {
  const session = useSession();
  if (!oldest_unacked) return <>{NONE}</>;
  const { seq, time, partition } = oldest_unacked;
  // A consumer of one partition already has that as its stream.
  const stream = parsePartition(stream_name) ? stream_name : storingStream(stream_name, partition);
  return (
    <>
      <a href={href(["messages", stream], { from: seq, seq, account: accountParam(session, account) })}>
        #{String(seq)}
      </a>{" "}
      {time && (
        <small>
          · <Time relative value={time} />
        </small>
      )}
    </>
  );
}

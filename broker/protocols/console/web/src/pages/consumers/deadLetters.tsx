/** The links from counts of dead letters to those letters. */

import { accountParam, readRefusal } from "../../api/access";
import { get, type List, LIST_LIMIT_MAX } from "../../api/client";
import { type Session, useSession } from "../../api/session";
import type { Consumer } from "../../api/streams";
import { Text } from "../../components/Text";
import { useQuery } from "../../lib/query";
import { href } from "../../lib/router";

const POLL_MS = 10_000;

/** An anonymous viewer gets the link too, because its page asks for a login. */
export function deadLettersLink(session: Session, consumer: Consumer): string | undefined {
  const { account, stream_name, name, dead_letter_stream } = consumer;
  const mayRead =
    session.access === "anonymous" ||
    !readRefusal(session, account) ||
    session.granted_accounts.includes(account);
  if (!dead_letter_stream || !mayRead) return undefined;
  return href(["events", "dead", dead_letter_stream], {
    account: session.access === "anonymous" ? account : accountParam(session, account),
    dead_stream: stream_name,
    dead_consumer: name,
  });
}

/** A link for each consumer of a stream that has recent dead letters. */
export function DeadLetterLinks({ account, stream }: { account: string; stream: string }) {
  const session = useSession();
  const load = (signal: AbortSignal) =>
    get<List<Consumer>>("consumers", { account, stream, limit: LIST_LIMIT_MAX }, signal);
  const consumers = useQuery([account, stream], load, { everyMs: POLL_MS }).data?.items ?? [];
  return (
    <>
      {consumers.map((consumer) => {
        const link = consumer.losses?.is_recent && deadLettersLink(session, consumer);
        return (
          link && (
            <div key={link}>
              <a href={link}>
                Dead letters of <Text value={consumer.name} />
              </a>
            </div>
          )
        );
      })}
    </>
  );
}

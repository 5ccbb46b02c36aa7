/** Replaying from a sequence: a new consumer, or a command line that reads from there. */

import { useState } from "preact/hooks";

import { grantedAccount, writeRefusal } from "../../api/access";
import { createConsumer } from "../../api/client";
import { login } from "../../api/login";
import { type Session, useSession } from "../../api/session";
import { Command } from "../../components/Code";
import { FormDialog } from "../../components/Dialog";
import { Input } from "../../components/Field";
import type { Int } from "../../lib/json";
import { href, navigate, queryString } from "../../lib/router";
import { commandLine } from "../../lib/shell";

interface Replay {
  stream: string;
  seq: Int;
  subject?: string;
}

export function ReplayDialog({ stream, seq, subject: filter = "" }: Replay) {
  const session = useSession();
  const [name, setName] = useState(`replay-${seq}`);
  const [subject, setSubject] = useState(filter);
  const replay = { stream, seq, subject: subject.trim() || undefined };
  const curl = curlCommand(session, replay);
  const create = async () => {
    const config = {
      durable_name: name,
      deliver_policy: "by_start_sequence",
      opt_start_seq: seq,
      ack_policy: "explicit",
      filter_subject: replay.subject,
    };
    await createConsumer(stream, name, config);
    navigate(href(["consumers", stream, name]));
    return `Created the consumer ${name}, which starts at message ${seq}.`;
  };
  return (
    <FormDialog
      title={`Replay ${stream} from message ${seq}`}
      submit="Create consumer"
      refusal={writeRefusal(session)}
      action={create}
    >
      <p>Create a durable pull consumer that starts at this message. Other consumers keep their positions.</p>
      <div class="fields">
        <Input label="Consumer name" required value={name} onChange={setName} />
        <Input label="Subject filter" placeholder="all subjects" value={subject} onChange={setSubject} />
      </div>
      <h3>Or read from here in a terminal</h3>
      <Command label="nats" line={natsCommand(session, replay)} />
      {grantedAccount(session) ? (
        <small>Reading with curl needs a user of this account.</small>
      ) : curl ? (
        <Command label="curl" line={curl} />
      ) : (
        <small>Reading with curl needs the event gateway, which is off on this server.</small>
      )}
      {session.access === "user" && (
        <small>
          {passwordUser(session)
            ? "nats reads the password from NATS_PASSWORD, and curl prompts for it."
            : "Both read the token from NATS_TOKEN."}{" "}
          Add your TLS flags, if any.
        </small>
      )}
    </FormDialog>
  );
}

function passwordUser({ access, user }: Session): string | null {
  return access === "user" && login.value?.method === "password" ? user : null;
}

function natsCommand(session: Session, { stream, seq, subject }: Replay): string {
  const user = passwordUser(session);
  const account = grantedAccount(session);
  return commandLine([
    "nats",
    `--server=nats://${location.hostname}:${session.client_port}`,
    ...(user ? [`--user=${user}`] : []),
    ...(account ? [`--connection-name=levee.account=${account}`] : []),
    "subscribe",
    `--stream=${stream}`,
    `--start-sequence=${seq}`,
    ...(subject ? ["--", subject] : []),
  ]);
}

function curlCommand(session: Session, { stream, seq, subject }: Replay): string | undefined {
  const { gateway, access } = session;
  const user = passwordUser(session);
  if (!gateway) {
    const page = new URL(`api/messages${queryString({ stream, from: seq, subject })}`, location.href);
    return access === "local" ? commandLine(["curl", "-H", "Levee-Console: 1", page.href]) : undefined;
  }
  const origin = `${gateway.tls ? "https" : "http"}://${location.hostname}:${gateway.port}`;
  const url = `${origin}/v1/streams/${encodeURIComponent(stream)}/events${queryString({ from: seq, subject })}`;
  if (access !== "user") return commandLine(["curl", "-N", url]);
  return user
    ? commandLine(["curl", "-N", "--user", user, url])
    : `${commandLine(["curl", "-N", url])} --oauth2-bearer "$NATS_TOKEN"`;
}

import { useState } from "preact/hooks";

import type { Problem } from "../../api/overview";
import { useSession } from "../../api/session";
import { streamLink } from "../../api/streams";
import { Icon } from "../../components/Icon";
import { Card } from "../../components/Page";
import { serverLink } from "../../components/ServerLink";
import { Text, Time } from "../../components/Text";
import { count } from "../../lib/format";
import { href } from "../../lib/router";
import { DeadLetterLinks } from "../consumers/deadLetters";

const PROBLEMS_SHOWN = 5;

/** `total` includes those that the server has left out. */
export function Problems({ problems, total }: { problems: Problem[]; total: number }) {
  const [showsAll, setShowsAll] = useState(false);
  const toggle = problems.length > PROBLEMS_SHOWN && (
    <button class="small" onClick={() => setShowsAll(!showsAll)}>
      {showsAll ? "Show fewer" : `Show ${problems.length} of ${count(total)}`}
    </button>
  );
  return (
    <Card title="Problems" actions={toggle}>
      <ul class="problems">
        {problems.slice(0, showsAll ? undefined : PROBLEMS_SHOWN).map((problem, at) => (
          <Item key={at} problem={problem} />
        ))}
      </ul>
    </Card>
  );
}

function Item({ problem }: { problem: Problem }) {
  const { severity, kind, text, server, account, stream, since, runbook } = problem;
  const session = useSession();
  return (
    <li class={severity === "error" ? "bad" : "warn"}>
      <Icon name="alert" />
      <span class="visually-hidden">{severity}: </span>
      <div>
        <Text value={text} />
        <div class="muted">
          {since && (
            <>
              Since <Time value={since} />
              {" · "}
            </>
          )}
          Runbook:{" "}
          <a href={href(["overview", "runbooks", runbook])}>
            <Text value={runbook} />
          </a>
        </div>
      </div>
      <div class="links">
        {account && stream && kind === "consumer_dead_lettering" && (
          <DeadLetterLinks account={account} stream={stream} />
        )}
        {account && stream && <a href={streamLink(session, account, stream)}>View stream</a>}
        {server && location.hash !== serverLink(server) && <a href={serverLink(server)}>View server</a>}
      </div>
    </li>
  );
}

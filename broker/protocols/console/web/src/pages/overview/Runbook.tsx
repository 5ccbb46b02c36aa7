/** One section of the manual's runbooks, which the server embeds. */

import { Code } from "../../components/Code";
import { Page } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { useQuery } from "../../lib/query";
import { href } from "../../lib/router";

/** The text changes only with an upgrade. */
const POLL_MS = 3_600_000;

async function load(signal: AbortSignal): Promise<string> {
  const response = await fetch("runbooks.md", { signal });
  if (!response.ok) throw new Error(`The server responded with status ${response.status}.`);
  return response.text();
}

/** The Markdown under a heading, with each link as its text and its page. */
function section(page: string, name: string): string | undefined {
  const found = page.split(/^##+ /m).find((part) => part.startsWith(`${name}\n`));
  return found
    ?.slice(name.length)
    .trim()
    .replace(/\[([^\]]+)\]\(([^)#]*)[^)]*\)/g, (_, text: string, file: string) =>
      file ? `${text} (${file})` : text,
    );
}

export function Runbook({ name }: { name: string }) {
  return (
    <Page title={name} parent={{ title: "Overview", href: href(["overview"]) }}>
      <Loaded query={useQuery([], load, { everyMs: POLL_MS })}>
        {(page) => {
          const text = section(page, name);
          return text === undefined ? (
            <Empty title="This server has no such runbook" />
          ) : (
            <Code label="Runbook">{text}</Code>
          );
        }}
      </Loaded>
    </Page>
  );
}

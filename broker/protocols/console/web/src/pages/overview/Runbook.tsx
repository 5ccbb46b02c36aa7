/** One section of the manual's runbooks, which the server embeds. */

import type { ComponentChildren } from "preact";

import { Markdown } from "../../components/Markdown";
import { Page } from "../../components/Page";
import { Empty, Loaded } from "../../components/States";
import { useQuery } from "../../lib/query";
import { href } from "../../lib/router";

/** The text changes only with an upgrade. */
const POLL_MS = 3_600_000;

interface Section {
  title: string;
  text: string;
}

/** The sections by their anchors. */
async function load(signal: AbortSignal): Promise<Map<string, Section>> {
  const response = await fetch("runbooks.md", { signal });
  if (!response.ok) throw new Error(`The server responded with status ${response.status}.`);
  const parts = (await response.text()).split(/^##+ /m).slice(1);
  return new Map(
    parts.map((part) => {
      const [title = ""] = part.split("\n", 1);
      return [anchor(title), { title, text: part.slice(title.length).trim() }];
    }),
  );
}

function anchor(title: string): string {
  return `#${title.toLowerCase().replaceAll(" ", "-")}`;
}

/** The path of a link's target from the top of the manual. The runbooks are in its folder `reference`. */
function inManual(target: string): string {
  return target.startsWith("../") ? target.slice("../".length) : `reference/${target}`;
}

export function Runbook({ name }: { name: string }) {
  const query = useQuery([], load, { everyMs: POLL_MS });
  // The server has no other page of the manual, so a link to one only names it.
  const link = (text: ComponentChildren, target: string) => {
    const section = query.data?.get(target);
    return section ? (
      <a href={href(["overview", "runbooks", section.title])}>{text}</a>
    ) : (
      <>
        {text}{" "}
        <span class="muted" title={`${inManual(target)} in the manual`}>
          ({inManual(target).split("#")[0]})
        </span>
      </>
    );
  };
  return (
    <Page title={name} parent={{ title: "Overview", href: href(["overview"]) }}>
      <Loaded query={query}>
        {(sections) => {
          const text = sections.get(anchor(name))?.text;
          return text ? (
            <section class="card" aria-label="Runbook">
              <Markdown text={text} link={link} />
            </section>
          ) : (
            <Empty title="This server has no such runbook" />
          );
        }}
      </Loaded>
    </Page>
  );
}

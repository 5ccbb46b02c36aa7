/** The parts that pages are laid out with. */

import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";

import { visible } from "../lib/invisible";
import { Text } from "./Text";

interface PageProps {
  title: string;
  parent?: { title: string; href: string };
  badges?: ComponentChildren;
  actions?: ComponentChildren;
  children: ComponentChildren;
}

export function Page({ title, parent, badges, actions, children }: PageProps) {
  useEffect(() => {
    document.title = `${visible(title)} · Levee`;
  }, [title]);
  return (
    <>
      <header class="page-header">
        {parent && (
          <a class="parent" href={parent.href}>
            <Text value={parent.title} />
          </a>
        )}
        <h1>
          <Text value={title} />
        </h1>
        {badges}
        <div class="actions">{actions}</div>
      </header>
      {children}
    </>
  );
}

/** Links to the views of a page, by name. */
export function Tabs({
  label,
  titles,
  current,
  link,
}: {
  label: string;
  titles: Record<string, string>;
  current: string;
  link: (name: string) => string;
}) {
  return (
    <nav class="tabs" aria-label={label}>
      {Object.entries(titles).map(([name, title]) => (
        <a key={name} href={link(name)} aria-current={name === current ? "page" : undefined}>
          {title}
        </a>
      ))}
    </nav>
  );
}

export function Card({
  title,
  actions,
  children,
}: {
  title: string;
  actions?: ComponentChildren;
  children: ComponentChildren;
}) {
  return (
    <section class="card" aria-label={title}>
      <header>
        <h2>
          <Text value={title} />
        </h2>
        <div class="actions">{actions}</div>
      </header>
      {children}
    </section>
  );
}

export type Tone = "good" | "warn" | "bad" | "info" | "neutral";

export function Badge({
  tone = "neutral",
  title,
  children,
}: {
  tone?: Tone;
  title?: string;
  children: ComponentChildren;
}) {
  return (
    <span class={`badge ${tone}`} title={title}>
      {children}
    </span>
  );
}

type Entries = ([label: string, value: ComponentChildren] | false | undefined)[];

/** A row of headline figures. */
export function Figures({ entries }: { entries: Entries }) {
  return <Definitions kind="figures" entries={entries} />;
}

/** Labels beside their values. */
export function Facts({ entries }: { entries: Entries }) {
  return <Definitions kind="facts" entries={entries} />;
}

function Definitions({ kind, entries }: { kind: string; entries: Entries }) {
  return (
    <dl class={kind}>
      {entries.map(
        (entry, at) =>
          entry && (
            <div key={at}>
              <dt>
                <Text value={entry[0]} />
              </dt>
              <dd>{entry[1]}</dd>
            </div>
          ),
      )}
    </dl>
  );
}

export function Meter({ label, used, total }: { label: string; used: number; total: number }) {
  return (
    <meter aria-label={label} value={used} max={total} low={total * 0.9} high={total * 0.95} optimum={0} />
  );
}

import type { ComponentChildren } from "preact";
import { useEffect, useRef } from "preact/hooks";

import { hrefWith, type Params } from "../lib/router";
import { Icon } from "./Icon";
import { Text } from "./Text";

interface PanelProps {
  title: string;
  /** The change to the URL that closes it. */
  close: Params;
  actions?: ComponentChildren;
  children: ComponentChildren;
}

/** The details of a list's selected row: the second child of a `.split`. */
export function Panel({ title, close, actions, children }: PanelProps) {
  const header = useRef<HTMLElement>(null);
  // On a narrow screen it is above the list, and may be out of view.
  useEffect(() => {
    header.current?.scrollIntoView({ block: "nearest" });
  }, [title]);
  return (
    <section class="card" aria-label="Details">
      <header ref={header}>
        <h2>
          <Text value={title} />
        </h2>
        <div class="actions">
          {actions}
          <a class="button small" href={hrefWith(close)} aria-label="Close details">
            <Icon name="close" />
          </a>
        </div>
      </header>
      {children}
    </section>
  );
}

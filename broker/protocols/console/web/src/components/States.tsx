/** The loading, empty and error states of a view. */

import type { ComponentChildren } from "preact";

import { hasStatus } from "../api/http";
import type { Query } from "../lib/query";
import { Icon } from "./Icon";
import type { Tone } from "./Page";
import { Text } from "./Text";

export function Notice({ tone, children }: { tone: Tone; children: ComponentChildren }) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : undefined}>
      <Icon name={tone === "good" ? "check" : "alert"} />
      <div>{typeof children === "string" ? <Text value={children} /> : children}</div>
    </div>
  );
}

export function Empty({ title, children }: { title: string; children?: ComponentChildren }) {
  return (
    <div class="empty">
      <strong>
        <Text value={title} />
      </strong>
      {children && <p>{children}</p>}
    </div>
  );
}

/** Renders a query's data once it has some. Data that a refresh could not replace stays, below a warning. */
export function Loaded<T>({
  query: { data, error, isStale },
  children,
}: {
  query: Query<T>;
  children: (data: T) => ComponentChildren;
}) {
  if (error && hasStatus(error, 404))
    return (
      <Empty title="Not found">
        <Text value={error.message} />
      </Empty>
    );
  if (error && (hasStatus(error, 401) || hasStatus(error, 403)))
    return (
      <Empty title="Not permitted">
        <Text value={error.message} />
      </Empty>
    );
  if (data === undefined) {
    return error ? (
      <Notice tone="bad">{error.message}</Notice>
    ) : (
      <p class="loading" role="status">
        Loading…
      </p>
    );
  }
  return (
    <>
      {error && <Notice tone="warn">{`Showing earlier data. ${error.message}`}</Notice>}
      {children(data)}
      {isStale && <div class="progress" role="progressbar" aria-label="Loading" />}
    </>
  );
}

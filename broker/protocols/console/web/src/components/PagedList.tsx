/** A table that the server searches, sorts and pages, by the URL's `q`, `sort` and `offset`. */

import type { ComponentChildren } from "preact";

import { get, type List } from "../api/client";
import { useQuery } from "../lib/query";
import { type Params, queryString, useRoute } from "../lib/router";
import { Empty, Loaded, Notice } from "./States";
import { type Column, PAGE_ROWS, Pager, Table, useOffset } from "./Table";
import { Text } from "./Text";

interface PagedListProps<Row> {
  label: string;
  route: string;
  params?: Params;
  defaultSort?: string;
  columns: Column<Row>[];
  rowKey: (row: Row) => string;
  isSelected?: (row: Row) => boolean;
  /** Shown if the list is empty without a search. */
  empty: ComponentChildren;
  partialNote?: string;
  everyMs?: number;
}

export function PagedList<Row>({
  route,
  params,
  defaultSort,
  empty,
  partialNote,
  everyMs,
  ...table
}: PagedListProps<Row>) {
  const { q: search, sort = defaultSort } = useRoute().params;
  const request = { ...params, search, sort, offset: useOffset(), limit: PAGE_ROWS };
  const query = useQuery([route, queryString(request)], (signal) => get<List<Row>>(route, request, signal), {
    everyMs,
    group: route + queryString(params ?? {}),
  });
  const unavailable = query.data?.unavailable ?? [];
  return (
    <>
      {query.data?.partial && <Notice tone="info">{partialNote}</Notice>}
      {unavailable.length > 0 && (
        <Notice tone="warn">
          The list may be incomplete, because these streams are unavailable:{" "}
          <Text value={unavailable.join(", ")} />.
        </Notice>
      )}
      <Loaded query={query}>
        {({ total, items }) =>
          total > 0 ? (
            <>
              <Table {...table} rows={items} sortedBy={sort} />
              <Pager total={total} />
            </>
          ) : unavailable.length > 0 ? (
            <Empty title="Unknown" />
          ) : search ? (
            <Empty title={`Nothing matches “${search}”`} />
          ) : (
            empty
          )
        }
      </Loaded>
    </>
  );
}

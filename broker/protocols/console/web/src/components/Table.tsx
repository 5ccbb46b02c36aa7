import type { ComponentChildren } from "preact";

import { count } from "../lib/format";
import { hrefWith, navigate, type Params, useRoute } from "../lib/router";

export interface Column<Row> {
  title: string;
  cell: (row: Row) => ComponentChildren;
  /** `number` aligns right, `fill` takes the spare width, and `actions` has a title for screen readers only. */
  kind?: "number" | "fill" | "actions";
  /** The column is left out where the table is narrow. */
  optional?: boolean;
  /** The value of the URL's `sort` parameter that orders by this column. */
  sort?: string;
}

interface TableProps<Row> {
  label: string;
  columns: Column<Row>[];
  rows: Row[];
  rowKey: (row: Row) => string;
  isSelected?: (row: Row) => boolean;
  sortedBy?: string;
}

export function Table<Row>({ label, columns, rows, rowKey, isSelected, sortedBy }: TableProps<Row>) {
  const classes = (column: Column<Row>) =>
    [column.kind && `cell-${column.kind}`, column.optional && "optional"].filter(Boolean).join(" ");
  return (
    <div class="table">
      <table aria-label={label}>
        <thead>
          <tr>
            {columns.map((column) => (
              <th
                key={column.title}
                scope="col"
                class={classes(column)}
                aria-sort={
                  column.sort && column.sort === sortedBy
                    ? column.kind === "number"
                      ? "descending"
                      : "ascending"
                    : undefined
                }
              >
                {column.sort ? (
                  <a href={hrefWith({ sort: column.sort, offset: undefined })}>{column.title}</a>
                ) : (
                  <span class={column.kind === "actions" ? "visually-hidden" : undefined}>
                    {column.title}
                  </span>
                )}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={rowKey(row)} aria-current={isSelected?.(row) ? "true" : undefined}>
              {columns.map((column) => (
                <td key={column.title} class={classes(column)}>
                  {column.cell(row)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

export const PAGE_ROWS = 50;

/** The first row of the page that the URL names. */
export function useOffset(): number {
  const offset = Number(useRoute().params.offset);
  return Number.isSafeInteger(offset) && offset > 0 ? offset : 0;
}

/** Goes to the top of another page of a list. The pager keeps the focus. */
export function turnPage(params: Params): void {
  navigate(hrefWith(params));
  scrollTo(0, 0);
}

export function Pager({ total }: { total: number }) {
  const offset = useOffset();
  if (offset === 0 && total <= PAGE_ROWS) return null;
  const go = (to: number) => turnPage({ offset: to > 0 ? to : undefined });
  return (
    <nav class="pager" aria-label="Pages">
      <span>
        {count(Math.min(offset + 1, total))}–{count(Math.min(offset + PAGE_ROWS, total))} of {count(total)}
      </span>
      <button disabled={offset === 0} onClick={() => go(Math.min(offset, total) - PAGE_ROWS)}>
        Previous
      </button>
      <button disabled={offset + PAGE_ROWS >= total} onClick={() => go(offset + PAGE_ROWS)}>
        Next
      </button>
    </nav>
  );
}

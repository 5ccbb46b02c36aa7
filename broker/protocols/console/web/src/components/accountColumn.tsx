import type { Session } from "../api/session";
import { NONE } from "../lib/format";
import type { Column } from "./Table";
import { Clipped } from "./Text";

/** The column of accounts, for sessions whose reports can cover several. */
export function accountColumn<Row extends { account?: string }>({
  access,
  operator,
}: Session): Column<Row>[] {
  const seesSeveral = access === "anonymous" || (access === "user" && operator);
  return seesSeveral
    ? [{ title: "Account", optional: true, cell: ({ account }) => <Clipped value={account ?? NONE} /> }]
    : [];
}

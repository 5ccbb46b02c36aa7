/** What the session may do. The server enforces this; the pages use it to explain a disabled control. */

import { visible } from "../lib/invisible";
import type { Session } from "./session";

/** Requests run in the user's own account, so they must not be offered for a stream of another that an operator sees. */
export function readRefusal(session: Session, account?: string): string | undefined {
  if (session.access === "anonymous")
    return session.login ? "Log in to do this." : (session.notice ?? "This needs a login.");
  if (account !== undefined && account !== session.account)
    return `This needs a user of the account ${visible(account)}.`;
  return undefined;
}

export function writeRefusal(session: Session, account?: string): string | undefined {
  return session.mode === "read_only"
    ? "The console is read-only on this server."
    : readRefusal(session, account);
}

/** The `account` parameter of a link. The user's own is left out. */
export function accountParam(session: Session, account: string): string | undefined {
  return account === session.account ? undefined : account;
}

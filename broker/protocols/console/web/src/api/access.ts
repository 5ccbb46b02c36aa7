/** What the session may do. The server enforces this; the pages use it to explain a disabled control. */

import { visible } from "../lib/invisible";
import type { Session } from "./session";

/** Requests run in the session's account, so they must not be offered for a stream of another that an operator sees. */
export function readRefusal(session: Session, account?: string): string | undefined {
  if (session.access === "anonymous")
    return session.login ? "Log in to do this." : (session.notice ?? "This needs a login.");
  if (account !== undefined && account !== session.account)
    return session.granted_accounts.includes(account)
      ? `Switch to the account ${visible(account)} to do this.`
      : `This needs a user of the account ${visible(account)}.`;
  return undefined;
}

export function writeRefusal(session: Session, account?: string): string | undefined {
  return session.mode === "read_only"
    ? "The console is read-only on this server."
    : readRefusal(session, account);
}

export function isInSystemAccount({ account, system_account }: Session): boolean {
  return account !== null && account === system_account;
}

/** The account in which an operator acts by a grant. */
export function grantedAccount({ account, granted_accounts }: Session): string | undefined {
  return granted_accounts.find((granted) => granted === account);
}

/** The `account` parameter of a link. The user's own is left out, unless it can switch. */
export function accountParam(session: Session, account: string): string | undefined {
  return account === session.account && !session.granted_accounts.length ? undefined : account;
}

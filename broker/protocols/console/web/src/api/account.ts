/** The account in which an operator acts. Each tab has its own, and a new tab starts with the last one chosen. */

import { Store } from "../lib/store";

const KEY = `levee.account:${location.pathname}`;

/** The account that requests name, unless it is the user's own. */
export const enteredAccount = new Store<string | undefined>(undefined);

let chosen = load();

/** The system account has no streams, so an operator starts in the first account that has been granted. */
export function pickAccount(own: string | null, granted: string[]): string | null {
  const isAvailable = chosen !== null && (chosen === own || granted.includes(chosen));
  const account = isAvailable ? chosen : (granted[0] ?? own);
  // A later grant must not move the tab to another account.
  if (granted.length > 0) chosen = account;
  enteredAccount.set(account === own ? undefined : (account ?? undefined));
  return account;
}

export function chooseAccount(account: string): void {
  chosen = account;
  try {
    sessionStorage.setItem(KEY, account);
    localStorage.setItem(KEY, account);
  } catch {
    // With storage blocked, the choice lasts until the page is reloaded.
  }
}

function load(): string | null {
  try {
    return sessionStorage.getItem(KEY) ?? localStorage.getItem(KEY);
  } catch {
    return null;
  }
}

/** The stored login. Tabs share it, so a link that opens in a new tab needs no second one. */

import { Store } from "../lib/store";

export interface Login {
  /** The session's token, which is not the user's secret. */
  token: string;
  method: "password" | "token";
}

// Behind a proxy, several servers can share an origin.
const KEY = `levee.session:${location.pathname}`;
/** Stored in place of a login that the server has ended. Other tabs ignore it, as they may be able to renew theirs. */
const EXPIRED = "null";

export const login = new Store(load());

addEventListener("storage", ({ key, newValue }) => {
  if (key === KEY && newValue !== EXPIRED) login.set(load());
});

export function storeLogin(value: Login | "expired" | "logged out"): void {
  login.set(typeof value === "string" ? null : value);
  try {
    if (value === "logged out") localStorage.removeItem(KEY);
    else localStorage.setItem(KEY, value === "expired" ? EXPIRED : JSON.stringify(value));
  } catch {
    // With storage blocked, the login lasts until the page is reloaded.
  }
}

function load(): Login | null {
  try {
    return JSON.parse(localStorage.getItem(KEY) ?? EXPIRED) as Login | null;
  } catch {
    return null;
  }
}

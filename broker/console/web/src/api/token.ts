/** The session's token. Tabs share it, so a link that opens in a new tab needs no second login. */

import { Store } from "../lib/store";

// Behind a proxy, several servers can share an origin.
const KEY = `levee.session:${location.pathname}`;

export const token = new Store(load());

token.subscribe((value) => {
  try {
    if (value) localStorage.setItem(KEY, value);
    else localStorage.removeItem(KEY);
  } catch {
    // With storage blocked, the login lasts until the page is reloaded.
  }
});

addEventListener("storage", () => token.set(load()));

function load(): string | null {
  try {
    return localStorage.getItem(KEY);
  } catch {
    return null;
  }
}

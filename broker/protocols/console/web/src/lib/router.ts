/** The state of a view is in the URL's fragment, as in `#/messages/ORDERS?seq=7`, so every view has a link. */

import { Store, useStore } from "./store";

export type Params = Record<string, string | number | bigint | undefined>;

export interface Route {
  path: string[];
  params: Record<string, string | undefined>;
}

const route = new Store(parse(location.hash));
addEventListener("hashchange", () => route.set(parse(location.hash)));

export function useRoute(): Route {
  return useStore(route);
}

export function href(path: string[], params: Params = {}): string {
  return `#/${path.map(encodeURIComponent).join("/")}${queryString(params)}`;
}

/** The link to the current view with some parameters changed. */
export function hrefWith(params: Params): string {
  return href(route.value.path, { ...route.value.params, ...params });
}

export function navigate(link: string): void {
  location.hash = link;
}

/** Changes parameters without a new history entry, as for each keystroke of a search. */
export function replaceParams(params: Params): void {
  history.replaceState(null, "", hrefWith(params));
  route.set(parse(location.hash));
}

/** Leaves out the parameters that are missing or empty. */
export function queryString(params: Params): string {
  const present = Object.entries(params).filter(([, value]) => value !== undefined && value !== "");
  const query = new URLSearchParams(present.map(([name, value]) => [name, String(value)])).toString();
  return query && `?${query}`;
}

function parse(hash: string): Route {
  const [path = "", ...query] = hash.replace(/^#/, "").split("?");
  return {
    path: path.split("/").filter(Boolean).map(decode),
    params: Object.fromEntries(new URLSearchParams(query.join("?"))),
  };
}

function decode(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

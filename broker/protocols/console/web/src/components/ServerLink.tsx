import { href } from "../lib/router";
import { Clipped } from "./Text";

export function serverLink(name: string): string {
  return href(["overview", "servers", name]);
}

/** The name of a server of this cluster, which leads to its page. */
export function ServerLink({ name }: { name: string }) {
  return <Clipped value={name} href={serverLink(name)} />;
}

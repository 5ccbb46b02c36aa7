/** What the pages of a stream or bucket say if it refuses writes because another site has them. */

import { get } from "../../api/client";
import type { Stream } from "../../api/streams";
import { Badge } from "../../components/Page";
import { Notice } from "../../components/States";
import { visible } from "../../lib/invisible";
import { useQuery } from "../../lib/query";

const POLL_MS = 5_000;
/** The site of a stream that `levee backup restore` is filling. */
const IMPORT_SITE = "$IMPORT";

/** A stream of the user's account, once it is loaded. A user may be allowed to read its messages only. */
export function useStream(name: string): Stream | undefined {
  const load = async (signal: AbortSignal) => (name ? get<Stream>("stream", { name }, signal) : undefined);
  return useQuery([name], load, { everyMs: POLL_MS }).data;
}

/** Why nothing can be written to the stream or removed from it, if that is so. */
export function frozenReason(stream: Stream | undefined): string | false {
  const site = visible(stream?.site ?? "");
  if (stream?.role === "fenced")
    return `This stream is fenced: it refuses writes because the site ${site} has taken over.`;
  if (stream?.role !== "standby") return false;
  return site === IMPORT_SITE
    ? "This stream is a standby that is being restored from a backup. It refuses writes until it is whole."
    : `This stream is a standby of the site ${site}. It copies the stream there, and refuses writes until it is promoted.`;
}

export function RoleBadge({ stream }: { stream: Stream | undefined }) {
  const reason = frozenReason(stream);
  if (!reason) return null;
  const isStandby = stream?.role === "standby";
  return (
    <Badge tone={isStandby ? "info" : "warn"} title={reason}>
      {isStandby ? "Standby" : "Fenced"}
    </Badge>
  );
}

export function RoleNotice({ stream }: { stream: Stream | undefined }) {
  const reason = frozenReason(stream);
  return reason ? <Notice tone={stream?.role === "standby" ? "info" : "warn"}>{reason}</Notice> : null;
}

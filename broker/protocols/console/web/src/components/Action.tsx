import type { VNode } from "preact";

import { writeRefusal } from "../api/access";
import { useSession } from "../api/session";
import { openDialog } from "./Dialog";

interface ActionProps {
  children: string;
  /** The name for screen readers, where each row has a button with the same text. */
  label?: string;
  dialog: VNode;
  /** The account of what the action changes. */
  account?: string;
  /** A reason of the caller's to disable it. */
  refusal?: string | false;
  kind?: "primary" | "small";
}

/** A button that opens the dialog of a write. When disabled it keeps the focus, so its reason can be read. */
export function Action({ children, label, dialog, account, refusal, kind }: ActionProps) {
  const reason = writeRefusal(useSession(), account) ?? (refusal === false ? undefined : refusal);
  return (
    <button
      class={kind}
      aria-label={label}
      aria-disabled={reason !== undefined}
      title={reason}
      onClick={() => reason === undefined && openDialog(dialog)}
    >
      {children}
    </button>
  );
}

import type { ComponentChildren } from "preact";

import { useSession } from "../api/session";
import { Empty } from "./States";

/** Stands in for a view that is empty in the system account, which must not look as if the cluster had nothing to show. */
export function InOtherAccounts({ what, children }: { what: string; children?: ComponentChildren }) {
  const { granted_accounts } = useSession();
  return (
    <div class="card">
      <Empty title={`${what} belong to other accounts`}>
        {granted_accounts.length ? (
          "Select an account at the top of the page."
        ) : (
          <>
            Log in as a user of such an account, or grant this user access with{" "}
            <code>levee.account_access</code> in the configuration.
          </>
        )}{" "}
        {children}
      </Empty>
    </div>
  );
}

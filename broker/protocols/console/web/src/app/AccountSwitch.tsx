import { useLayoutEffect } from "preact/hooks";

import { switchAccount } from "../api/session";
import { visible } from "../lib/invisible";
import { href, navigate, useRoute } from "../lib/router";

/** Selects the account in which an operator acts. A link to something in another account selects that one. */
export function AccountSwitch({ accounts, current }: { accounts: string[]; current: string }) {
  const { path, params } = useRoute();
  const linked = params.account;
  useLayoutEffect(() => {
    if (linked) switchAccount(linked);
  }, [linked]);

  const select = (account: string) => {
    // The rest of the path names something in the old account.
    navigate(href(path.slice(0, 1)));
    switchAccount(account);
  };
  return (
    <>
      <label class="muted" htmlFor="account-switch">
        Account
      </label>
      <select id="account-switch" value={current} onChange={(event) => select(event.currentTarget.value)}>
        {accounts.map((account) => (
          <option key={account} value={account}>
            {visible(account)}
          </option>
        ))}
      </select>
    </>
  );
}

/** The state of the connection and of the login. */

import { isConnected } from "../api/http";
import { hasExpired, logOut, type Session, session } from "../api/session";
import { openDialog } from "../components/Dialog";
import { Icon } from "../components/Icon";
import { Badge } from "../components/Page";
import { Clipped, Text } from "../components/Text";
import { useStore } from "../lib/store";
import { theme, toggleTheme } from "../lib/theme";
import { AccountSwitch } from "./AccountSwitch";
import { LoginDialog } from "./Login";
import { ShortcutsDialog } from "./shortcuts";

export function TopBar() {
  const current = useStore(session);
  const connected = useStore(isConnected);
  const otherTheme = useStore(theme) === "dark" ? "light" : "dark";
  return (
    <header class="topbar">
      <span
        class={`connection ${!connected ? "bad" : current ? "good" : "neutral"}`}
        role="status"
        aria-label="Connection"
      >
        <Text
          value={
            !connected
              ? "Connection lost. Reconnecting…"
              : current
                ? `Connected to ${current.server}`
                : "Connecting…"
          }
        />
      </span>
      {current?.mode === "read_only" && (
        <Badge title="Actions need levee { console: read_write } in the server's configuration.">
          Read-only
        </Badge>
      )}
      <div class="actions">
        {current && <Identity session={current} />}
        <button
          class="quiet keyboard-only"
          aria-label="Keyboard shortcuts"
          title="Keyboard shortcuts"
          onClick={() => openDialog(<ShortcutsDialog />)}
        >
          <Icon name="keyboard" />
        </button>
        <button
          class="quiet"
          aria-label={`Use the ${otherTheme} theme`}
          title={`Use the ${otherTheme} theme`}
          onClick={toggleTheme}
        >
          <Icon name="theme" />
        </button>
      </div>
    </header>
  );
}

function Identity({
  session: { access, user, account, system_account, granted_accounts, login, notice },
}: {
  session: Session;
}) {
  const expired = useStore(hasExpired);
  if (access === "user") {
    const canSwitch = account && system_account && granted_accounts.length > 0;
    return (
      <>
        {canSwitch && <AccountSwitch accounts={[...granted_accounts, system_account]} current={account} />}
        <span class="muted">
          <Clipped value={[user, !canSwitch && account].filter(Boolean).join(" · ")} />
        </span>
        <button class="small" onClick={() => void logOut()}>
          Log out
        </button>
      </>
    );
  }
  return (
    <>
      {access === "local" && (
        <Badge title="This browser is on the server's machine, and needs no login.">Local access</Badge>
      )}
      {access === "anonymous" && (
        <Badge tone={expired ? "warn" : "neutral"} title={notice ?? undefined}>
          {expired ? "Session ended" : "Not logged in"}
        </Badge>
      )}
      {login && (
        <button class="small" onClick={() => openDialog(<LoginDialog />)}>
          Log in
        </button>
      )}
    </>
  );
}

/** Logging in as a NATS user: in place of a page that needs it, or in a dialog. */

import { useState } from "preact/hooks";

import { hasExpired, logIn, useSession } from "../api/session";
import { closeDialog, Dialog, useSubmit } from "../components/Dialog";
import { Input, Segments } from "../components/Field";
import { Card, Page } from "../components/Page";
import { Empty, Notice } from "../components/States";
import { useStore } from "../lib/store";

export function Login({ title }: { title: string }) {
  const { login, notice } = useSession();
  return (
    <Page title={title}>
      {login ? (
        <div class="login">
          <Card title="Log in">
            <LoginForm />
          </Card>
        </div>
      ) : (
        <div class="card">
          <Empty title="Not available from this browser">{notice}</Empty>
        </div>
      )}
    </Page>
  );
}

export function LoginDialog() {
  return (
    <Dialog title="Log in">
      <LoginForm />
    </Dialog>
  );
}

function LoginForm() {
  const expired = useStore(hasExpired);
  const [method, setMethod] = useState<"password" | "token">("password");
  const [user, setUser] = useState("");
  const [secret, setSecret] = useState("");
  const { onSubmit, isBusy, error } = useSubmit(async () => {
    await logIn(method === "token" ? { token: secret.trim() } : { user, password: secret });
    closeDialog();
  });
  return (
    <form onSubmit={onSubmit}>
      <div class="dialog-body">
        {expired && <Notice tone="warn">Your session has ended. Log in again to continue.</Notice>}
        <p class="muted">Message contents and actions need a NATS user. Its account and permissions apply.</p>
        <Segments
          label="Method"
          value={method}
          onChange={setMethod}
          options={{ password: "User and password", token: "Token or JWT" }}
        />
        {method === "password" && (
          <Input label="User" autocomplete="username" required value={user} onChange={setUser} />
        )}
        <Input
          label={method === "token" ? "Token" : "Password"}
          type="password"
          autocomplete="current-password"
          value={secret}
          onChange={setSecret}
        />
        {!isSecureContext && (
          <Notice tone="warn">
            This page is not served over HTTPS, so the credentials are sent unencrypted.
          </Notice>
        )}
        {error && <Notice tone="bad">{error.message}</Notice>}
        <button type="submit" class="primary" aria-busy={isBusy}>
          Log in
        </button>
      </div>
    </form>
  );
}

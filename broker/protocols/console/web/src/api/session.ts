/** The login, and the heartbeat that notices a restart of the server. */

import { asError, refresh } from "../lib/query";
import { Store, useStore } from "../lib/store";
import { chooseAccount, enteredAccount, pickAccount } from "./account";
import { ApiError, decode, hasStatus, isConnected, send } from "./http";
import { login, storeLogin } from "./login";

export interface Session {
  mode: "read_only" | "read_write";
  access: "anonymous" | "local" | "user";
  user: string | null;
  /** The account in which the pages act. The server sends the user's own. */
  account: string | null;
  /** The user's own account, if that is the system account. */
  system_account: string | null;
  granted_accounts: string[];
  operator: boolean;
  may_disconnect: boolean;
  login: boolean;
  notice: string | null;
  server: string;
  cluster: string | null;
  version: string;
  default_replicas: number;
  options: Record<"stream" | "consumer", OptionDefinition[]>;
  client_port: number;
  gateway: { port: number; tls: boolean } | null;
}

export interface OptionDefinition {
  key: string;
  label: string;
  values: string;
  choices: string[] | null;
  meaning: string;
  protects_data: boolean;
}

export type Credentials = { user: string; password: string } | { token: string };

const HEARTBEAT_MS = 2_000;
const HEARTBEAT_TIMEOUT_MS = 8_000;

export const session = new Store<Session | undefined>(undefined);
/** Why the last heartbeat failed. */
export const heartbeatError = new Store<Error | undefined>(undefined);
/** Whether the server ended the session, and it could not be renewed. */
export const hasExpired = new Store(false);

/** Kept in memory only, to log in again after a restart of the server. */
let remembered: Credentials | undefined;
let renewal: Promise<void> | undefined;

/** Only for components below `App`, which waits for the session. */
export function useSession(): Session {
  const current = useStore(session);
  if (!current) throw new Error("the session is not loaded");
  return current;
}

export async function logIn(credentials: Credentials): Promise<void> {
  const { token, ...document } = decode(await send("POST", "session", { body: credentials })) as Session & {
    token: string;
  };
  remembered = credentials;
  storeLogin({ token, method: "token" in credentials ? "token" : "password" });
  hasExpired.set(false);
  show(document);
}

/** Does nothing unless the user may act in the account. */
export function switchAccount(account: string): void {
  const current = session.value;
  if (!current?.system_account) return;
  if (account !== current.system_account && !current.granted_accounts.includes(account)) return;
  chooseAccount(account);
  show({ ...current, account: current.system_account });
}

function show(document: Session): void {
  const next = { ...document, account: pickAccount(document.account, document.granted_accounts) };
  if (JSON.stringify(next) !== JSON.stringify(session.value)) session.set(next);
}

export async function logOut(): Promise<void> {
  remembered = undefined;
  // The token is dropped even if the server cannot be reached.
  await send("DELETE", "session", { timeoutMs: HEARTBEAT_TIMEOUT_MS }).catch(() => undefined);
  storeLogin("logged out");
  session.set(undefined);
  hasExpired.set(false);
}

/** Like `send`, but renews a session that has ended. A request that got 401 had no effect, so it is safe to repeat. */
export async function sendInSession(...request: Parameters<typeof send>): Promise<ArrayBuffer> {
  const used = login.value;
  const account = enteredAccount.value;
  try {
    return await send(...request);
  } catch (error) {
    if (!hasStatus(error, 401) || used === null) throw error;
    if (login.value === used || renewal) await (renewal ??= renew().finally(() => (renewal = undefined)));
    // Another tab's login may be another user's, in whose name a write must not be repeated.
    else if (request[0] !== "GET") throw error;
    // The renewed session may have lost the grant, and be in another account.
    if (enteredAccount.value !== account) throw error;
    return send(...request);
  }
}

async function renew(): Promise<void> {
  try {
    if (remembered) {
      await logIn(remembered);
      return;
    }
  } catch (error) {
    if (!hasStatus(error, 401) && !hasStatus(error, 403)) throw error;
  }
  remembered = undefined;
  storeLogin("expired");
  hasExpired.set(true);
}

export function startHeartbeat(): void {
  // Without this, the page would show the old user until the next heartbeat.
  login.subscribe(() => void beat());
  const loop = async () => {
    if (!document.hidden || !session.value) await beat();
    setTimeout(() => void loop(), HEARTBEAT_MS);
  };
  void loop();
}

async function beat(): Promise<void> {
  const used = login.value;
  try {
    const document = decode(
      await sendInSession("GET", "session", { timeoutMs: HEARTBEAT_TIMEOUT_MS }),
    ) as Session;
    // A login or logout since the request has made its response obsolete.
    if (login.value !== used) return;
    if (document.user !== session.value?.user) remembered = undefined;
    show(document);
    heartbeatError.set(undefined);
    if (!isConnected.value) refresh();
    isConnected.set(true);
  } catch (error) {
    heartbeatError.set(asError(error));
    isConnected.set(error instanceof ApiError && error.status < 500);
  }
}

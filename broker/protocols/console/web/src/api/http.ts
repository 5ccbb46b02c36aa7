/** Requests to the console's HTTP API, which broker/protocols/console/README.md describes. */

import { isObject, parseJson, toJson } from "../lib/json";
import { type Params, queryString } from "../lib/router";
import { Store } from "../lib/store";
import { enteredAccount } from "./account";
import { login } from "./login";

const TIMEOUT_MS = 30_000;

/** A refusal by the server. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
    /** JetStream's, if that is the cause. */
    readonly code?: number,
  ) {
    super(message);
  }
}

/** No response came. */
export class NetworkError extends Error {}

export function hasStatus(error: unknown, status: number): boolean {
  return error instanceof ApiError && error.status === status;
}

export const isConnected = new Store(true);

export interface Options {
  params?: Params;
  /** A `Blob` is sent as it is, and anything else as JSON. */
  body?: unknown;
  signal?: AbortSignal;
  timeoutMs?: number;
  headers?: Record<string, string>;
  /** Gets the headers of a successful response. */
  onHeaders?: (headers: Headers) => void;
  /** The request is sent even if the page closes. */
  keepalive?: boolean;
}

type Method = "GET" | "POST" | "PUT" | "DELETE";

/** Sends one request with the current token, and returns the body of its response. */
export async function send(
  method: Method,
  route: string,
  { params = {}, body, signal, timeoutMs = TIMEOUT_MS, headers: extra, onHeaders, keepalive }: Options = {},
): Promise<ArrayBuffer> {
  const headers = new Headers({ ...extra, "Levee-Console": "1" });
  if (login.value) headers.set("Levee-Session", login.value.token);
  // A header takes one character for each byte.
  if (enteredAccount.value)
    headers.set("Levee-Account", String.fromCharCode(...new TextEncoder().encode(enteredAccount.value)));
  if (body !== undefined)
    headers.set("Content-Type", body instanceof Blob ? "application/octet-stream" : "application/json");
  const timeout = AbortSignal.timeout(timeoutMs);
  const request = new Request(`api/${route}${queryString(params)}`, {
    method,
    headers,
    body: body === undefined || body instanceof Blob ? body : toJson(body),
    signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
    cache: "no-store",
    keepalive,
  });
  let response, content;
  try {
    response = await fetch(request);
    content = await response.arrayBuffer();
  } catch (error) {
    if (signal?.aborted) throw error;
    const cause = timeout.aborted
      ? `The server did not respond within ${timeoutMs / 1000} s.`
      : "The server cannot be reached.";
    throw new NetworkError(method === "GET" ? cause : `${cause} It may have received the request.`);
  }
  if (!response.ok) throw refusal(response, content);
  onHeaders?.(response.headers);
  return content;
}

export function decode(content: ArrayBuffer): unknown {
  return content.byteLength ? parseJson(new TextDecoder().decode(content)) : undefined;
}

function refusal({ headers, status, statusText }: Response, content: ArrayBuffer): ApiError {
  const problem = headers.get("Content-Type")?.includes("json") ? decode(content) : undefined;
  if (!isObject(problem) || typeof problem.detail !== "string")
    return new ApiError(status, `The server responded with ${status} ${statusText}.`);
  return new ApiError(
    status,
    problem.detail,
    typeof problem.err_code === "number" ? problem.err_code : undefined,
  );
}

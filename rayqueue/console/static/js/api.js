// The client for the console's HTTP API.

import { withPrefix } from "./root.js";

/** The result of GET /api/session. */
export const session = {};

/** Returns whether the visitor may perform an operation on the cluster, such as "describe". */
export const mayOnCluster = (operation) => session.cluster_operations.includes(operation);

/** Returns whether the visitor may perform an operation on a resource from the API, such as a topic or a group. */
export const may = (operation, resource) => resource.operations.includes(operation);

export class ApiError extends Error {
  constructor({ type, message, retriable }, status) {
    super(message);
    this.type = type;
    this.retriable = retriable;
    this.status = status;
  }
}

const unreachable = () =>
  new ApiError({
    type: "Unreachable",
    message: "The console does not respond. Is the cluster running?",
    retriable: true,
  });

/** Returns a path with a query string. Empty parameters are left out. */
export function url(path, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value !== "" && value != null && value !== false);
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

/** Returns the path of a topic's resource in the API. */
export const topicPath = (topic, rest = "") => `/api/topics/${encodeURIComponent(topic)}${rest}`;

/** Sends a request and returns its JSON response, or throws an ApiError. */
export async function request(method, path, body, signal) {
  const headers = method === "GET" ? {} : { "Content-Type": "application/json" };
  const options = { method, headers, signal, body: body === undefined ? null : JSON.stringify(body) };
  let response, result;
  try {
    response = await fetch(withPrefix(path), options);
    result = await response.json();
  } catch (error) {
    throw error.name === "AbortError" ? error : unreachable();
  }
  if (response.status === 401 && session.authenticated) location.reload(); // The session has expired.
  if (!response.ok) throw new ApiError(result.error, response.status);
  return result;
}

export const get = (path, parameters, signal) => request("GET", url(path, parameters), undefined, signal);

/**
 * Reads server-sent events until the event "done", an error, or the signal. The stream is never reopened.
 *
 * @param {Object<string, Function>} listeners The function for each event name. "failure" receives an ApiError.
 */
export function stream(path, listeners, signal) {
  const source = new EventSource(withPrefix(path));
  const fail = (error) => {
    source.close();
    listeners.failure(error);
  };
  for (const [name, listener] of Object.entries(listeners)) {
    if (name !== "failure") source.addEventListener(name, (event) => listener(JSON.parse(event.data)));
  }
  source.addEventListener("done", () => source.close());
  source.addEventListener("failure", (event) => fail(new ApiError(JSON.parse(event.data).error)));
  source.onerror = () => fail(unreachable());
  signal.addEventListener("abort", () => source.close());
}

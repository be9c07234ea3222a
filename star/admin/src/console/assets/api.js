// Calls the console's API. The key is in sessionStorage and not in a cookie, which browsers would also send to other ports.

const STORED_KEY = "star-key";
/** The usage that was measured with that key. The next key may not have the right to see it. */
export const STORED_USAGE = "star-usage";
const TIMEOUT_MS = 30_000;

export class SignInNeeded extends Error {}
export class Forbidden extends Error {}
export class Unavailable extends Error {}

export const isSignedIn = () => sessionStorage.getItem(STORED_KEY) !== null;

/** @type {(id: string, secret: string) => void} */
export const signIn = (id, secret) =>
  sessionStorage.setItem(STORED_KEY, btoa(String.fromCharCode(...new TextEncoder().encode(`${id}:${secret}`))));

export const signOut = () => [STORED_KEY, STORED_USAGE].forEach((name) => sessionStorage.removeItem(name));

/** Runs an action once the cluster serves again, if the error is an outage. @type {(error: unknown, action: () => unknown) => void} */
export function retryAfterOutage(error, action) {
  if (error instanceof Unavailable) document.addEventListener("served", action, { once: true });
}

/**
 * @typedef {{
 *   body?: Blob | string, headers?: Record<string, string>, timeoutMs?: number, signal?: AbortSignal, onProgress?: (bytes: number) => void,
 * }} Options
 */

/**
 * Returns the finished request, whatever its status. It uses XMLHttpRequest, because `fetch` does not report the progress of an upload.
 * If the tab's key is refused, the document gets the event `refused`, with the reason as its detail.
 * @type {(method: string, path: string, query: Record<string, string>, options?: Options) => Promise<XMLHttpRequest>}
 */
export const send = (method, path, query, { body, headers = {}, timeoutMs = TIMEOUT_MS, signal, onProgress } = {}) =>
  new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const request = new XMLHttpRequest();
    request.open(method, `api/${path}?${new URLSearchParams(query)}`);
    const key = sessionStorage.getItem(STORED_KEY);
    const own = { "X-Star-Console": "1", "X-Star-Key": key ?? "" };
    for (const [name, value] of Object.entries({ ...headers, ...own })) request.setRequestHeader(name, value);
    // S3's documents arrive as attachments, and trusted types rule out DOMParser.
    request.overrideMimeType("application/xml; charset=utf-8");
    request.timeout = timeoutMs;
    request.upload.onprogress = (event) => onProgress?.(event.loaded);
    const abort = () => request.abort();
    request.onloadend = () => {
      signal?.removeEventListener("abort", abort);
      const isRefused = request.status === 401 && key !== null && key === sessionStorage.getItem(STORED_KEY);
      if (isRefused) document.dispatchEvent(new CustomEvent("refused", { detail: request.responseText.trim() }));
      if (signal?.aborted) reject(signal.reason);
      else resolve(request);
    };
    signal?.addEventListener("abort", abort);
    request.send(body);
  });

/** Returns the error for a response's status. @type {(status: number, message: string) => Error} */
export function failure(status, message) {
  const Failure = { 0: Unavailable, 401: SignInNeeded, 403: Forbidden, 503: Unavailable }[status] ?? Error;
  return new Failure(message || `the connection to ${location.host} failed`);
}

/**
 * Returns the JSON of the response.
 * @type {(method: string, path: string, query?: Record<string, string>, options?: Options) => Promise<any>}
 */
export async function call(method, path, query = {}, options = {}) {
  const { status, responseText } = await send(method, path, query, options);
  if (status !== 200) throw failure(status, responseText);
  return JSON.parse(responseText);
}

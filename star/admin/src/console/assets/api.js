// Calls the console's API. The key is in sessionStorage and not in a cookie, which browsers would also send to other ports.

const STORED_KEY = "star-key";
const TIMEOUT_MS = 30_000;

export class SignInNeeded extends Error {}
export class Forbidden extends Error {}
export class Unavailable extends Error {}

export const isSignedIn = () => sessionStorage.getItem(STORED_KEY) !== null;

/** @type {(id: string, secret: string) => void} */
export const signIn = (id, secret) =>
  sessionStorage.setItem(STORED_KEY, btoa(String.fromCharCode(...new TextEncoder().encode(`${id}:${secret}`))));

export const signOut = () => sessionStorage.removeItem(STORED_KEY);

/**
 * Returns the JSON of the response. It uses XMLHttpRequest, because `fetch` does not report the progress of an upload.
 * @param {string} method
 * @param {string} path
 * @param {Record<string, string>} query
 * @param {{body?: Blob | string, timeoutMs?: number, signal?: AbortSignal, onProgress?: (bytes: number) => void}} options
 * @returns {Promise<any>}
 */
export function call(method, path, query = {}, { body, timeoutMs = TIMEOUT_MS, signal, onProgress } = {}) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const request = new XMLHttpRequest();
    request.open(method, `api/${path}?${new URLSearchParams(query)}`);
    request.setRequestHeader("X-Star-Console", "1");
    request.setRequestHeader("X-Star-Key", sessionStorage.getItem(STORED_KEY) ?? "");
    request.timeout = timeoutMs;
    request.upload.onprogress = (event) => onProgress?.(event.loaded);
    request.onloadend = () => {
      const { status, responseText } = request;
      const Failure = { 0: Unavailable, 401: SignInNeeded, 403: Forbidden, 503: Unavailable }[status] ?? Error;
      if (status === 200) resolve(responseText);
      else reject(new Failure(responseText || `the connection to ${location.host} failed`));
    };
    signal?.addEventListener("abort", () => request.abort());
    request.send(body);
  }).then(JSON.parse);
}

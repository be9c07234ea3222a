// Sends S3 requests through the console's API, and reads and writes their XML.

import { failure, send } from "./api.js";

/** @typedef {{bucket: string, key?: string, version?: string}} Target */
/** @typedef {import("./api.js").Options} Options */

/** Returns the API's parameters for an S3 request. @type {(target: Target, query?: Record<string, string>) => Record<string, string>} */
export const parameters = ({ bucket, key, version }, query = {}) => ({
  bucket,
  ...(key !== undefined && { key }),
  query: String(new URLSearchParams({ ...query, ...(version && { versionId: version }) })),
});

/** @type {(parent: Element | Document | null | undefined, name: string) => Element[]} */
export const all = (parent, name) => [...(parent?.getElementsByTagName(name) ?? [])];

/** Returns the text of the first element with this name, or "". @type {(parent: Element | Document | null | undefined, name: string) => string} */
export const text = (parent, name) => all(parent, name)[0]?.textContent ?? "";

/** @param {string | number | boolean} value */
const escaped = (value) => String(value).replace(/[<>&\p{Cc}]/gu, (character) => `&#${character.charCodeAt(0)};`);

/** Writes an element. Its content is a text, or a list of written elements. @type {(name: string, content: string | number | boolean | string[]) => string} */
export const xml = (name, content) => `<${name}>${Array.isArray(content) ? content.join("") : escaped(content)}</${name}>`;

/** Returns whether S3 refused a request with one of these codes. @type {(error: unknown, ...codes: string[]) => boolean} */
export const hasCode = (error, ...codes) => error instanceof Error && codes.includes(String(error.cause));

/** Throws S3's error, with its code as the cause. A slow copy reports one with status 200. @param {XMLHttpRequest} response */
function checked(response) {
  const { status, responseXML, responseText } = response;
  const isError = responseXML?.documentElement.localName === "Error";
  if (status >= 200 && status < 300 && !isError) return response;
  const cause = isError ? text(responseXML, "Code") : "";
  const changed = "the object was changed in the meantime, and that change was kept. Check it, and try again";
  const message = cause === "PreconditionFailed" ? changed : isError ? text(responseXML, "Message") : responseText;
  throw Object.assign(failure(status, message), { cause });
}

/** Sends the document the event `written`, after a request that may have changed a bucket's objects. @param {string} bucket */
export const reportWrite = (bucket) => document.dispatchEvent(new CustomEvent("written", { detail: bucket }));

/** @type {(method: string, target: Target, query?: Record<string, string>, options?: Options) => Promise<XMLHttpRequest>} */
export async function request(method, target, query = {}, options) {
  const changesSetting = method !== "POST" && target.key === undefined && Object.keys(query).length > 0;
  return checked(await send(method, "s3", parameters(target, query), options).finally(() => method === "GET" || changesSetting || reportWrite(target.bucket)));
}

/** Returns an object's headers, with names in lower case. @type {(target: Target, options?: Options) => Promise<Record<string, string>>} */
export const head = async (target, options) => JSON.parse(checked(await send("GET", "s3/head", parameters(target), options)).responseText);

/** Reads a subresource, such as `tagging`. Returns null if it is not set. @type {(target: Target, name: string) => Promise<XMLHttpRequest | null>} */
export const read = (target, name) =>
  request("GET", target, { [name]: "" }).catch((error) => {
    if (/^NoSuch(?!Bucket$|Key$|Version$)|NotFoundError$/.test(error.cause)) return null;
    throw error;
  });

/** Like `read`, for a subresource in XML. @type {(target: Target, name: string) => Promise<Document | null>} */
export const readXml = async (target, name) => (await read(target, name))?.responseXML ?? null;

/** Replaces a subresource, or with an empty body deletes it. @type {(target: Target, name: string, body: string, options?: Options) => Promise<unknown>} */
export const write = (target, name, body, options) => request(body ? "PUT" : "DELETE", target, { [name]: "" }, { ...options, body: body || undefined });

/** @typedef {{key: string, version: string, isLatest: boolean, isMarker: boolean, size: number, modifiedMs: number, etag: string}} Version */

/**
 * Returns a page of a listing, and the parameters for the next one. Keys are percent-encoded, because XML cannot hold all characters.
 * @param {string} bucket
 * @param {Record<string, string>} query With `versions`, it lists all versions and delete markers.
 * @returns {Promise<{rows: Version[], folders: string[], next: Record<string, string> | null}>}
 */
export async function listPage(bucket, query) {
  const page = (await request("GET", { bucket }, { ...query, "encoding-type": "url" })).responseXML;
  const decoded = (/** @type {Element | Document | null} */ parent, /** @type {string} */ name) => decodeURIComponent(text(parent, name));
  const rows = [...(page?.querySelectorAll("Contents, Version, DeleteMarker") ?? [])].map((row) => ({
    key: decoded(row, "Key"),
    version: text(row, "VersionId"),
    isLatest: text(row, "IsLatest") !== "false",
    isMarker: row.localName === "DeleteMarker",
    size: Number(text(row, "Size")),
    modifiedMs: Date.parse(text(row, "LastModified")),
    etag: text(row, "ETag"),
  }));
  /** @type {Record<string, string>} */
  const markers = Object.hasOwn(query, "versions")
    ? { "key-marker": decoded(page, "NextKeyMarker"), "version-id-marker": text(page, "NextVersionIdMarker") }
    : { marker: decoded(page, "NextMarker") };
  const next = text(page, "IsTruncated") === "true" ? { ...query, ...markers } : null;
  return { rows, folders: all(page, "CommonPrefixes").map((folder) => decoded(folder, "Prefix")), next };
}

/**
 * Deletes the objects under a prefix, or all their versions. It continues after refusals, and reports the first at the end.
 * @type {(bucket: string, prefix: string, hasVersions: boolean, signal: AbortSignal, onProgress: (deleted: number) => void) => Promise<void>}
 */
export async function deleteAll(bucket, prefix, hasVersions, signal, onProgress) {
  /** @type {Record<string, string> | null} */
  let query = { prefix, ...(hasVersions && { versions: "" }) };
  let deleted = 0;
  let refused = 0;
  let reason = "";
  while (query) {
    const { rows, next } = await listPage(bucket, query);
    query = next;
    if (rows.length === 0) continue;
    const objects = rows.map(({ key, version }) => xml("Object", [xml("Key", key), hasVersions ? xml("VersionId", version) : ""]));
    const body = xml("Delete", [xml("Quiet", true), ...objects]);
    const result = await request("POST", { bucket }, { delete: "" }, { body, signal, timeoutMs: 0 });
    // A key with a control character makes the result invalid XML.
    const errors = result.responseText.split("<Error>").length - 1;
    reason ||= text(result.responseXML, "Message");
    refused += errors;
    deleted += rows.length - errors;
    onProgress(deleted);
  }
  if (refused) throw new Error(`${deleted} deleted, ${refused} refused${reason && `: ${reason}`}`);
}

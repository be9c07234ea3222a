// The page of one object in a bucket: its preview, versions, tags and lock.

import { attempt, byId, clearPage, dialog, facts, html, save, table, tag, update, userText } from "./dom.js";
import { breadcrumbs } from "./folders.js";
import { bytes, count, exactTime, localTime, time } from "./format.js";
import { checkbox, columns, field, note, panel, select, tagsForm } from "./forms.js";
import { remove } from "./objects.js";
import { Bucket, folderLink, objectLink, placeOf } from "./places.js";
import { preview } from "./preview.js";
import * as s3 from "./s3.js";
import { share } from "./share.js";

/** @typedef {import("./forms.js").Form} Form */

const METADATA = "x-amz-meta-";
const STORED_HEADERS = ["Cache-Control", "Content-Disposition", "Content-Encoding", "Content-Language", "Expires"];
const VERSIONS_PER_PAGE = "100";

/** Decodes a value beyond ASCII, which S3 sends as in RFC 2047. @param {string} value */
function decodeWord(value) {
  const base64 = value.match(/^=\?UTF-8\?B\?((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)\?=$/)?.[1];
  return base64 ? new TextDecoder().decode(Uint8Array.from(atob(base64), (character) => character.charCodeAt(0))) : value;
}

/** Shows the header `x-amz-expiration`. @param {string | undefined} header */
function expiry(header) {
  const [, date, rule] = header?.match(/^expiry-date="(.*)", rule-id="(.*)"$/) ?? [];
  return date !== undefined && html("span", {}, `Expires on ${time(Date.parse(date)) || date}, by the rule `, html("b", {}, userText(decodeURIComponent(rule))));
}

/** @param {Record<string, string>} headers */
function details(headers) {
  const shown = (/** @type {string | undefined} */ value) => value !== undefined && userText(decodeWord(value));
  const metadata = Object.keys(headers).filter((name) => name.startsWith(METADATA));
  /** @type {[import("./dom.js").Child, import("./dom.js").Child][]} */
  const pairs = [
    ["Size", `${count(Number(headers["content-length"]))} bytes`],
    ["Type", shown(headers["content-type"])],
    ["Modified", time(Date.parse(headers["last-modified"]))],
    ["ETag", shown(headers.etag.replaceAll('"', ""))],
    ["Version", shown(headers["x-amz-version-id"])],
    ["Lifecycle", expiry(headers["x-amz-expiration"])],
  ];
  for (const name of STORED_HEADERS) pairs.push([name, shown(headers[name.toLowerCase()])]);
  for (const name of metadata) pairs.push([userText(name.slice(METADATA.length)), shown(headers[name])]);
  return html("div", { class: "card panel" }, html("h3", {}, "Details"), facts(pairs));
}

/** @type {(target: s3.Target) => Promise<Form>} */
async function lockForm(target) {
  const headers = await s3.head(target);
  const oldMode = headers["x-amz-object-lock-mode"] ?? "";
  const oldTime = headers["x-amz-object-lock-retain-until-date"];
  const oldUntil = oldTime ? localTime(Date.parse(oldTime)) : "";
  const wasHeld = headers["x-amz-object-lock-legal-hold"] === "ON";
  const mode = select({ "": "None", GOVERNANCE: "Governance", COMPLIANCE: "Compliance" }, oldMode);
  const until = html("input", { type: "datetime-local", required: "", value: oldUntil });
  const hold = checkbox("Legal hold: keep this version until an admin lifts the hold", wasHeld);
  const bypass = checkbox("Allow a shorter retention (needs an admin key)");
  mode.onchange = () => until.toggleAttribute("disabled", !mode.value);
  until.disabled = !oldMode;
  const save = async () => {
    if (mode.value !== oldMode || (mode.value && until.value !== oldUntil)) {
      const end = new Date(until.value === oldUntil ? oldTime : until.value);
      const warning = [html("p", {}, `No key can delete this version or shorten its retention before ${time(end.getTime())}. This cannot be undone.`)];
      if (mode.value === "COMPLIANCE" && !(await dialog({ title: "Lock this version?", body: warning, confirm: "Lock", isDestructive: true }))) return false;
      const body = s3.xml("Retention", mode.value ? [s3.xml("Mode", mode.value), s3.xml("RetainUntilDate", end.toISOString())] : []);
      await s3.write(target, "retention", body, { headers: { "X-Amz-Bypass-Governance-Retention": String(bypass.input.checked) } });
    }
    if (hold.input.checked !== wasHeld) await s3.write(target, "legal-hold", s3.xml("LegalHold", [s3.xml("Status", hold.input.checked ? "ON" : "OFF")]));
    return true;
  };
  return { body: [columns(field("Retention", mode), field("Until", until)), oldMode === "GOVERNANCE" && bypass.element, hold.element], save };
}

/** Shows the current version, also if the address stays the same. @param {string} path */
function showCurrent(path) {
  history.replaceState(null, "", objectLink(path));
  return attempt(() => show(new URLSearchParams({ key: path })));
}

/** Copies an old version, so that it becomes the current one. @type {(bucket: Bucket, path: string, version: s3.Version) => Promise<void>} */
async function restore(bucket, path, { key, version, modifiedMs }) {
  const source = `${bucket.name}/${encodeURIComponent(key)}?versionId=${version}`;
  const body = [html("p", {}, `A copy of the version of ${exactTime(modifiedMs)} becomes the current one.`), note(await (await placeOf(path)).consequence())];
  const submit = () => s3.request("PUT", bucket.target(path), {}, { headers: { "X-Amz-Copy-Source": source }, timeoutMs: 0 });
  if (await dialog({ title: "Restore this version?", body, confirm: "Restore", submit })) await showCurrent(path);
}

/** @type {(bucket: Bucket, path: string, version: s3.Version) => Promise<void>} */
async function removeVersion(bucket, path, { version, isMarker, isLatest, modifiedMs }) {
  const effect = isMarker ? "No data is lost." : "Its data is lost. This cannot be undone.";
  const what = html("p", {}, `The ${isMarker ? "delete marker" : "version"} of ${exactTime(modifiedMs)} is removed. ${effect}`);
  const body = [what, isLatest && note("The version before it, if there is one, becomes the current one.")];
  const submit = () => s3.request("DELETE", bucket.target(path, version));
  const title = isMarker ? "Remove this delete marker?" : "Delete this version for good?";
  if (await dialog({ title, body, confirm: "Delete", isDestructive: !isMarker, submit })) await showCurrent(path);
}

/** @type {(bucket: Bucket, path: string, shown: string | undefined) => Promise<Form>} */
async function versionsForm(bucket, path, shown) {
  const { key } = bucket.target(path);
  const row = (/** @type {s3.Version} */ entry) => {
    const { version, isMarker, isLatest, modifiedMs, size } = entry;
    const when = isMarker ? exactTime(modifiedMs) : html("a", { href: objectLink(path, version), title: version }, exactTime(modifiedMs));
    const action = (/** @type {string} */ label, /** @type {string} */ tone, /** @type {typeof restore} */ run) =>
      html("button", { type: "button", class: `quiet ${tone}`, onclick: () => run(bucket, path, entry) }, label);
    return html(
      "tr",
      { class: version === shown ? "selected" : "" },
      html("td", {}, html("div", { class: "row" }, when, isMarker ? tag("delete marker") : isLatest && tag("current", "good"))),
      html("td", { class: "number" }, !isMarker && bytes(size)),
      html("td", { class: "actions" }, !isMarker && !isLatest && action("Restore", "accent", restore), action("Delete", "", removeVersion)),
    );
  };
  const list = table(["Written", "Size.number", ""], []);
  const more = html("button", { type: "button", class: "quiet" }, "Show older versions");
  const append = async (/** @type {Record<string, string>} */ query) => {
    more.hidden = true;
    const { rows, next } = await s3.listPage(bucket.name, query);
    // Longer keys with this prefix come last.
    const own = rows.filter((entry) => entry.key === key);
    list.tBodies[0].append(...own.map(row));
    more.hidden = !next || own.length < rows.length;
    more.onclick = () => attempt(() => next && append(next));
  };
  await append({ versions: "", prefix: key, "max-keys": VERSIONS_PER_PAGE });
  return { body: list.tBodies[0].hasChildNodes() ? [list, more] : [note("No version is left.")] };
}

export const clear = () => clearPage("object-page");

/** @param {URLSearchParams} query */
export async function show(query) {
  const isLatestLoad = clear();
  const path = query.get("key") ?? "";
  const version = query.get("version") ?? undefined;
  const bucket = await placeOf(path);
  if (!(bucket instanceof Bucket)) return location.replace(folderLink(path));
  const target = bucket.target(path, version);
  const [headers, lock] = await Promise.all([
    s3.head(target).catch((error) => (s3.hasCode(error, "NoSuchKey") ? null : Promise.reject(error))),
    s3.readXml({ bucket: bucket.name }, "object-lock").catch(() => null),
  ]);
  if (!isLatestLoad()) return;

  const title = html("h2", {}, ...breadcrumbs(path), " / ", userText(path.slice(path.lastIndexOf("/") + 1)));
  const seen = bucket.target(path, headers?.["x-amz-version-id"]);
  const versions = bucket.versioning !== "" && panel("Versions", () => versionsForm(bucket, path, seen.version)).element;
  if (!headers) {
    const gone = note(versions ? "This object is deleted. To get it back, restore one of its versions." : "This object does not exist.");
    return update(byId("object-page"), html("div", { class: "heading" }, title), html("div", { class: "stack" }, gone, versions));
  }
  const size = Number(headers["content-length"]);
  const ticket = () => bucket.ticket(path, version);
  const info = { version: headers.etag, size, modified_ms: null };
  const heading = html(
    "div",
    { class: "heading" },
    title,
    version ? html("a", { class: "button", href: objectLink(path) }, "Current version") : html("button", { onclick: async () => (await remove(path, info, () => {})) && showCurrent(path) }, "Delete"),
    html("button", { onclick: () => share(target) }, "Share"),
    html("button", { class: "primary", onclick: async () => save(await ticket()) }, "Download"),
  );
  const content = panel("Preview", async () => ({ body: [await preview(path, headers["content-type"], size, ticket)] }));
  const labels = [panel("Tags", () => tagsForm(seen)).element, lock && panel("Object lock", () => lockForm(seen)).element];
  const stacks = [html("div", { class: "stack" }, content.element, versions), html("div", { class: "stack" }, details(headers), ...labels)];
  update(byId("object-page"), heading, html("div", { class: "panels" }, ...stacks));
}

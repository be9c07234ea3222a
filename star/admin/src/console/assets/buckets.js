// The list of buckets, and the dialogs that create and delete one.

import { call } from "./api.js";
import { attempt, byId, clearPage, dialog, html, table, tag, update, userText } from "./dom.js";
import { count, time } from "./format.js";
import { checkbox, field, note } from "./forms.js";
import { folderLink, settingsLink } from "./places.js";
import * as s3 from "./s3.js";
import { cancelScans, usageOf } from "./usage.js";

/**
 * @typedef {{
 *   name: string, created_ms: number, is_versioned: boolean, has_object_lock: boolean, public: string[] | null,
 *   quota: import("./usage.js").Quota | null, usage: import("./usage.js").Usage | null,
 * }} Summary
 */

/** @type {() => Promise<Summary[]>} */
export const summaries = () => call("GET", "buckets");

/** @type {(bucket: string, status: string) => Promise<unknown>} */
export const setVersioning = (bucket, status) => s3.write({ bucket }, "versioning", s3.xml("VersioningConfiguration", [s3.xml("Status", status)]));

async function create() {
  const name = html("input", { required: "", maxlength: 63, spellcheck: "false", autocapitalize: "none", placeholder: "photos" });
  const versioning = checkbox("Keep old versions of objects");
  const lock = checkbox("Enable object lock, which needs versions. It cannot be turned off");
  lock.input.onchange = () => Object.assign(versioning.input, { checked: true, disabled: lock.input.checked });
  const submit = async () => {
    const bucket = name.value.trim();
    // S3 accepts the name of an existing bucket, whose versioning would then change.
    if ((await summaries()).some((other) => other.name === bucket)) throw new Error(`the bucket ${bucket} exists. Choose another name`);
    await s3.request("PUT", { bucket }, {}, { headers: { "X-Amz-Bucket-Object-Lock-Enabled": String(lock.input.checked) } });
    if (versioning.input.checked) await setVersioning(bucket, "Enabled");
  };
  const rules = note("Use lower-case letters, digits, dots and hyphens. A new bucket is private. Existing keys that begin with its name and a slash become its objects.");
  const body = [field("Name", name), rules, versioning.element, lock.element];
  const isCreated = await dialog({ title: "Create a bucket", body, confirm: "Create", submit });
  if (isCreated && !byId("buckets-page").hidden) await show();
}

/** Asks, and deletes a bucket. @param {string} bucket */
export function removeBucket(bucket) {
  const name = html("input", { required: "", spellcheck: "false", autocapitalize: "none", autocomplete: "off" });
  const contents = checkbox("Also delete all its objects and versions");
  const progress = note();
  const submit = async (/** @type {AbortSignal} */ signal) => {
    if (name.value !== bucket) throw new Error("that is not the bucket's name, so nothing was deleted");
    const remove = () => s3.request("DELETE", { bucket }, {}, { signal, timeoutMs: 0 });
    // The first attempt shows whether the key may delete the bucket, before any object is lost.
    await remove().catch(async (error) => {
      if (!contents.input.checked || !s3.hasCode(error, "BucketNotEmpty")) throw error;
      await s3.deleteAll(bucket, "", true, signal, (deleted) => update(progress, `${count(deleted)} deleted so far.`));
      await remove();
    });
  };
  const body = [html("p", {}, "Its settings and unfinished uploads are deleted with it. This cannot be undone."), contents.element, field("Type its name to confirm", name), progress];
  return dialog({ title: `Delete the bucket ${bucket}?`, body, confirm: "Delete", isDestructive: true, submit });
}

/** @param {Summary} bucket */
function row(bucket) {
  const { name, public: allowed } = bucket;
  const access = !allowed ? html("span", { class: "muted" }, "not shown") : allowed.length ? tag("public", "busy") : tag("private");
  return html(
    "tr",
    { "data-folder": `${name}/` },
    html("td", {}, html("a", { href: folderLink(`${name}/`) }, html("b", {}, name))),
    html("td", {}, html("div", { class: "row" }, access, !!allowed?.length && html("span", { class: "muted" }, userText(allowed.join("; "))))),
    html("td", {}, html("div", { class: "row" }, bucket.is_versioned && tag("versioned", "accent"), bucket.has_object_lock && tag("object lock", "second"))),
    html("td", {}, usageOf(bucket, true)),
    html("td", { class: "wide muted" }, time(bucket.created_ms)),
    html("td", { class: "actions" }, html("a", { class: "button quiet accent", href: settingsLink(name) }, "Settings")),
  );
}

export const clear = () => clearPage("buckets-page");

export async function show() {
  const isLatestLoad = clear();
  const left = cancelScans();
  const buckets = await summaries();
  if (!isLatestLoad() || left.aborted) return;
  const open = buckets.filter((bucket) => bucket.public?.length).length;
  const isKnown = buckets.length > 0 && buckets.every((bucket) => bucket.public);
  const verdict = open ? `${open} of ${buckets.length} ${open === 1 ? "is" : "are"} public.` : isKnown && "None is public.";
  const button = html("button", { class: "primary", onclick: create }, "Create a bucket");
  const heading = html("div", { class: "heading" }, html("h2", {}, "Buckets"), html("span", { class: "muted" }, verdict), button);
  const list = table(["Name", "Access", "Protection", "Usage", "Created.wide", ""], buckets.map(row));
  const empty = buckets.length === 0 && html("p", { class: "empty" }, "No buckets yet. S3 clients keep their objects in buckets.");
  const remark = !empty && html("p", { class: "muted small footnote" }, "Usage includes old versions and unfinished uploads. Drop files or folders on a bucket to upload them.");
  update(byId("buckets-page"), heading, html("div", { class: "card list" }, list, empty), remark);
}

document.addEventListener("uploaded", () => byId("buckets-page").hidden || attempt(show));

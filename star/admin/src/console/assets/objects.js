// The object browser. It shows the parts of a key between slashes as folders.

import { call, retryAfterOutage } from "./api.js";
import { attempt, byId, dialog, facts, html, inputById, save, tag, update, userText } from "./dom.js";
import { breadcrumbs, removeFolder } from "./folders.js";
import { bytes, count, time } from "./format.js";
import { note } from "./forms.js";
import { Bucket, Native, folderLink, objectLink, placeOf, settingsLink } from "./places.js";
import { preview } from "./preview.js";
import { rollBack } from "./rollback.js";
import { upload } from "./uploads.js";

/** @typedef {import("./places.js").Info} Info */
/** @typedef {import("./places.js").Page} Page */

const TYPING_MS = 200;

/** The folder that the user has opened. The prefix field continues its path. */
let opened = "";
let prefix = "";
/** Numbers the listings, so that a late response does not replace a newer one. */
let listing = 0;
let typing = 0;

/** @param {string} key */
const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);

const showsDeleted = () => !byId("deleted-switch").hidden && inputById("show-deleted").checked;

/** S3 clients create a folder as an object whose key ends with the slash. @param {import("./places.js").Entry} entry */
const isFolderMarker = ({ key, object }) => !!object && key.endsWith("/");

const refresh = () => attempt(list);

/** Shows an object outside buckets. @param {string} key */
async function describe(key) {
  /** @type {Info & {expires_ms: number | null, metadata: Record<string, string>, preview: string | null, is_partial: boolean} | null} */
  const info = await call("GET", "object", { key });
  if (!info) throw new Error("the object has been deleted");
  /** @type {[Node, Node][]} */
  const metadata = Object.entries(info.metadata).map(([name, value]) => [userText(name), userText(value)]);
  const details = facts([
    ["Size", `${count(info.size)} bytes`],
    ["Version", info.version],
    ["Type", userText(info.content_type ?? "unknown")],
    ["Modified", time(info.modified_ms)],
    ["Expires", time(info.expires_ms)],
    ...metadata,
  ]);
  const ticket = () => new Native().ticket(key);
  const content = info.preview ? html("pre", {}, info.preview, info.is_partial && "…") : await preview(key, info.content_type ?? "", info.size, ticket);
  await dialog({ title: userText(key), body: [details, content], confirm: "Download", cancel: "Close", submit: async () => save(await ticket()) });
}

/** Asks, and deletes an object unless it has changed. @type {(key: string, info: Info, afterwards: () => unknown) => Promise<boolean>} */
export async function remove(key, info, afterwards) {
  const place = await placeOf(key);
  return dialog({
    title: "Delete this object?",
    body: [html("p", {}, userText(key), ` (${bytes(info.size)})`), note(await place.consequence())],
    confirm: "Delete",
    isDestructive: true,
    submit: () => place.remove(key, info).finally(afterwards),
  });
}

/** @type {(place: Native | Bucket, entry: import("./places.js").Entry) => HTMLElement} */
function row(place, { key, object }) {
  const name = userText(key.slice(folderOf(prefix).length) || key);
  const link = !object ? html("a", { href: folderLink(key) }, name) : place instanceof Bucket && html("a", { class: "plain", href: objectLink(key) }, name);
  const present = !object?.isDeleted && object;
  const marker = isFolderMarker({ key, object }) && tag("folder marker");
  return html(
    "tr",
    object ? {} : { "data-folder": key },
    html("td", {}, link || html("button", { class: "link", onclick: () => describe(key) }, name), " ", marker, " ", !!object?.isDeleted && tag("deleted")),
    html("td", { class: "number" }, present && bytes(present.size)),
    html("td", { class: "wide muted type" }, object ? userText(object.content_type ?? "") : "folder"),
    html("td", { class: "wide muted" }, object && time(object.modified_ms)),
    html(
      "td",
      { class: "actions" },
      present && html("button", { class: "quiet accent", onclick: async () => save(await place.ticket(key)) }, "Download"),
      present && html("button", { class: "quiet", onclick: () => remove(key, present, refresh) }, "Delete"),
      !!object?.isDeleted && html("a", { class: "button quiet accent", href: objectLink(key) }, "Versions"),
      !object && html("button", { class: "quiet", "aria-label": "Delete folder", onclick: () => removeFolder(key, refresh) }, "Delete"),
    ),
  );
}

/** @type {(place: Native | Bucket, page: Page) => void} */
function append(place, { entries, next }) {
  const number = listing;
  // An empty marker can have old versions with content, so "Show deleted" lists it.
  const shown = entries.filter((entry) => !isFolderMarker(entry) || entry.object?.size || showsDeleted());
  byId("entries").append(...shown.map((entry) => row(place, entry)));
  byId("more").hidden = !next;
  byId("more").onclick = () =>
    attempt(async () => {
      byId("more").hidden = true;
      const page = await next?.();
      if (page && number === listing) append(place, page);
    });
  byId("no-objects").hidden = byId("entries").hasChildNodes();
  update(byId("no-objects"), prefix === folderOf(prefix) ? "No objects yet. Drop files or folders here to upload them." : "No key has this prefix.");
}

/** Shows the controls that only a bucket has. @param {Native | Bucket} place */
function showControls(place) {
  const bucket = place instanceof Bucket ? place : null;
  byId("objects-page").classList.toggle("in-bucket", !!bucket);
  byId("bucket-settings").hidden = !bucket;
  byId("bucket-settings").setAttribute("href", settingsLink(bucket?.name ?? ""));
  byId("deleted-switch").hidden = !bucket?.versioning;
  byId("roll-back").hidden = !bucket?.versioning;
  const path = prefix;
  byId("roll-back").onclick = () => bucket && attempt(() => rollBack(bucket.name, bucket.target(path).key, refresh));
}

/** Shows the first page of entries. */
async function list() {
  const number = ++listing;
  try {
    const place = await placeOf(prefix);
    if (number !== listing) return;
    showControls(place);
    const draw = (/** @type {Page} */ page) => {
      if (number !== listing) return;
      update(byId("entries"));
      append(place, page);
    };
    // A key that may not list still needs the links to its folders.
    await place.list(prefix, showsDeleted()).then(draw).finally(() => place instanceof Native && showFolders(number));
  } catch (error) {
    if (number !== listing) return;
    update(byId("no-objects"), "The objects could not be listed.");
    retryAfterOutage(error, () => number === listing && !byId("objects-page").hidden && refresh());
    throw error;
  }
}

/** Empties the table, and discards the listings in flight. */
export function clear() {
  listing++;
  update(byId("entries"));
  update(byId("folders"));
  update(byId("no-objects"), "Loading…");
  byId("no-objects").hidden = false;
  byId("more").hidden = true;
}

/** Outside buckets, says so, and links to the folders that exist without any object. @param {number} number The listing. */
async function showFolders(number) {
  /** @type {{buckets: string[], writable: string[]}} */
  const { buckets, writable } = await call("GET", "folders");
  if (number !== listing) return;
  /** @type {(label: string, prefixes: string[]) => import("./dom.js").Child[]} */
  const links = (label, prefixes) => [
    prefixes.length > 0 && label,
    ...prefixes.map((prefix) => html("a", { class: "tag accent", href: folderLink(prefix) }, userText(prefix || "everything"))),
  ];
  const outside = folderOf(prefix) ? "This folder is outside all buckets. " : "";
  const s3 = links(`${outside}S3 clients see only the objects in a bucket:`, buckets.map((name) => `${name}/`));
  update(byId("folders"), ...s3, ...links("Your key may write:", writable));
}

/** @param {string} path */
function showPrefix(path) {
  prefix = path;
  update(byId("path"), ...breadcrumbs(prefix));
  clear();
  return list();
}

/** @param {URLSearchParams} query */
export function show(query) {
  const path = query.get("prefix") ?? "";
  opened = folderOf(path);
  inputById("prefix").value = path.slice(opened.length);
  return showPrefix(path);
}

function showTypedPrefix() {
  clearTimeout(typing);
  const path = opened + inputById("prefix").value;
  if (byId("objects-page").hidden || path === prefix) return;
  history.replaceState(null, "", folderLink(path));
  attempt(() => showPrefix(path));
}

/** Returns the folder that gets uploads: the open one, or the subfolder in the prefix field. */
export const uploadFolder = () => opened + folderOf(inputById("prefix").value);

/** Shows all of the folder that gets uploads, so that no search hides them, and returns it. */
export function openUploadFolder() {
  opened = uploadFolder();
  inputById("prefix").value = "";
  showTypedPrefix();
  return opened;
}

byId("refresh").onclick = byId("show-deleted").onchange = refresh;
byId("prefix").oninput = () => {
  clearTimeout(typing);
  typing = setTimeout(showTypedPrefix, TYPING_MS);
};
for (const [button, input] of Object.entries({ upload: "files", "upload-folder": "folder-files" })) {
  const picker = inputById(input);
  byId(button).onclick = () => picker.click();
  picker.onchange = () => {
    const chosen = [...(picker.files ?? [])].map((file) => ({ path: file.webkitRelativePath || file.name, file }));
    picker.value = "";
    upload(openUploadFolder(), async () => chosen);
  };
}
document.addEventListener("uploaded", () => byId("objects-page").hidden || refresh());

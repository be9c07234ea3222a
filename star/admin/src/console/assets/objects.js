// The object browser. It shows the parts of a key between slashes as folders.

import { Unavailable, call } from "./api.js";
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
    {},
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
  update(byId("no-objects"), prefix === folderOf(prefix) ? "No objects yet. Drop files here to upload them." : "No key has this prefix.");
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
    const page = await place.list(prefix, showsDeleted());
    if (number !== listing) return;
    update(byId("entries"));
    append(place, page);
  } catch (error) {
    if (number !== listing) return;
    update(byId("no-objects"), "The objects could not be listed.");
    const retry = () => number === listing && !byId("objects-page").hidden && refresh();
    if (error instanceof Unavailable) document.addEventListener("served", retry, { once: true });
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

/** Links to the folders that exist without any object. */
async function showFolders() {
  /** @type {{buckets: string[], writable: string[]}} */
  const { buckets, writable } = await call("GET", "folders");
  /** @type {(label: string, prefixes: string[]) => import("./dom.js").Child[]} */
  const links = (label, prefixes) => [
    prefixes.length > 0 && label,
    ...prefixes.map((prefix) => html("a", { class: "tag accent", href: folderLink(prefix) }, userText(prefix || "everything"))),
  ];
  const s3 = links("S3 clients see only the objects in a bucket:", buckets.map((name) => `${name}/`));
  if (!prefix) update(byId("folders"), ...s3, ...links("Your key may write:", writable));
}

/** @param {URLSearchParams} query */
export async function show(query) {
  prefix = inputById("prefix").value = query.get("prefix") ?? "";
  update(byId("path"), ...breadcrumbs(prefix));
  clear();
  // A key that may not list still needs the links to its folders.
  await list().finally(() => prefix || showFolders());
}

/** Queues an upload into the current folder. @param {File} file */
const uploadHere = (file) => upload(folderOf(inputById("prefix").value) + file.name, file, refresh);

byId("refresh").onclick = byId("show-deleted").onchange = refresh;
byId("upload").onclick = () => byId("files").click();
byId("files").onchange = () => {
  [...(inputById("files").files ?? [])].forEach(uploadHere);
  inputById("files").value = "";
};
byId("prefix").oninput = () => {
  clearTimeout(typing);
  typing = setTimeout(() => {
    if (byId("objects-page").hidden) return;
    const prefix = inputById("prefix").value;
    history.replaceState(null, "", folderLink(prefix));
    attempt(() => show(new URLSearchParams({ prefix })));
  }, TYPING_MS);
};
document.ondragover = document.ondragleave = document.ondrop = (event) => {
  const transfer = event.dataTransfer;
  if (byId("objects-page").hidden || !transfer?.types.includes("Files")) return;
  event.preventDefault();
  document.body.classList.toggle("dragging", event.type === "dragover");
  if (event.type !== "drop") return;
  attempt(() => {
    const hasFolder = [...transfer.items].some((item) => item.webkitGetAsEntry()?.isDirectory);
    if (hasFolder) throw new Error("the console uploads only files. Copy a folder with `star cp -r`");
    [...transfer.files].forEach(uploadHere);
  });
};

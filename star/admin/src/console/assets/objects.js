// The object browser. It shows the parts of a key between slashes as folders.

import { Forbidden, Unavailable, call, isSignedIn } from "./api.js";
import { attempt, byId, dialog, facts, html, inputById, messageOf, save, update, userText } from "./dom.js";
import { bytes, count, time } from "./format.js";

/** @typedef {{version: string, size: number, modified_ms: number | null, expires_ms: number | null, content_type: string | null}} Info */
/** @typedef {{key: string, object: Info | null}} Entry */

const TYPING_MS = 200;

let prefix = "";
/** Numbers the listings, so that a late response does not replace a newer one. */
let listing = 0;
let typing = 0;
/** Uploads run one at a time. */
let uploads = Promise.resolve();

/** @param {string} key */
const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);

/** @param {string} prefix */
const link = (prefix) => `#objects?${new URLSearchParams({ prefix })}`;

/** @param {string} key */
const download = async (key) => save((await call("POST", "downloads", { key })).url);

/** @param {string} key */
async function describe(key) {
  /** @type {Info & {metadata: Record<string, string>, preview: string | null, is_partial: boolean} | null} */
  const info = await call("GET", "object", { key });
  if (!info) throw new Error("the object has been deleted");
  /** @type {[Node, Node][]} */
  const metadata = Object.entries(info.metadata).map(([name, value]) => [userText(name), userText(value)]);
  const details = facts([
    ["Size", `${count(info.size)} bytes`],
    ["Version", info.version],
    ["Type", info.content_type && userText(info.content_type)],
    ["Modified", time(info.modified_ms)],
    ["Expires", time(info.expires_ms)],
    ...metadata,
  ]);
  const preview = info.preview && html("pre", {}, info.preview, info.is_partial && "…");
  await dialog({ title: userText(key), body: [details, preview], confirm: "Download", cancel: "Close", submit: () => download(key) });
}

/** @type {(key: string, info: Info) => Promise<boolean>} */
const remove = (key, { version, size }) =>
  dialog({
    title: "Delete this object?",
    body: [html("p", {}, userText(key), ` (${bytes(size)})`), html("p", { class: "muted" }, "This cannot be undone.")],
    confirm: "Delete",
    isDestructive: true,
    submit: () => call("DELETE", "object", { key, version }).finally(() => attempt(list)),
  });

/** @param {Entry} entry */
function row({ key, object }) {
  const name = userText(key.slice(folderOf(prefix).length) || key);
  const open = object ? html("button", { class: "link", onclick: () => describe(key) }, name) : html("a", { href: link(key) }, name);
  return html(
    "tr",
    {},
    html("td", {}, open),
    html("td", { class: "number" }, object && bytes(object.size)),
    html("td", { class: "wide muted" }, object ? userText(object.content_type ?? "") : "folder"),
    html("td", { class: "wide muted" }, object && time(object.modified_ms)),
    html(
      "td",
      { class: "actions" },
      object && html("button", { class: "quiet accent", onclick: () => download(key) }, "Download"),
      object && html("button", { class: "quiet", onclick: () => remove(key, object) }, "Delete"),
    ),
  );
}

/** Shows the first page of entries, or appends the page after a key. @param {string} [after] */
async function list(after) {
  const number = ++listing;
  /** @type {{entries: Entry[], more: boolean}} */
  const { entries, more } = await call("GET", "objects", after ? { prefix, after } : { prefix }).catch((error) => {
    if (number !== listing) return {};
    update(byId("no-objects"), "The objects could not be listed.");
    const retry = () => number === listing && !byId("objects-page").hidden && attempt(list);
    if (error instanceof Unavailable) document.addEventListener("served", retry, { once: true });
    throw error;
  });
  if (number !== listing) return;
  byId("entries")[after ? "append" : "replaceChildren"](...entries.map(row));
  byId("more").hidden = !more;
  byId("more").onclick = () => attempt(() => list(entries.at(-1)?.key));
  byId("no-objects").hidden = byId("entries").hasChildNodes();
  update(byId("no-objects"), prefix === folderOf(prefix) ? "No objects yet. Drop files here to upload them." : "No key has this prefix.");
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
    ...prefixes.map((prefix) => html("a", { class: "tag accent", href: link(prefix) }, userText(prefix || "everything"))),
  ];
  const s3 = links("S3 clients see only the objects in a bucket:", buckets.map((name) => `${name}/`));
  if (!prefix) update(byId("folders"), ...s3, ...links("Your key may write:", writable));
}

/** @param {URLSearchParams} query */
export async function show(query) {
  prefix = inputById("prefix").value = query.get("prefix") ?? "";
  const parts = prefix.split("/").slice(0, -1);
  const folders = parts.flatMap((part, index) => [" / ", html("a", { href: link(`${parts.slice(0, index + 1).join("/")}/`) }, userText(part))]);
  update(byId("path"), html("a", { href: link("") }, "All objects"), ...folders);
  clear();
  await list();
  if (!prefix) await showFolders();
}

/** Queues an upload into the current folder. @param {File} file */
function upload(file) {
  const key = folderOf(inputById("prefix").value) + file.name;
  const abort = new AbortController();
  const progress = html("progress", { max: file.size, value: 0, "aria-label": "Upload" });
  const state = html("span", { class: "muted" }, "waiting");
  const button = html("button", { class: "quiet", onclick: () => abort.abort() }, "Cancel");
  const card = html("div", { class: "card" }, html("div", { class: "row" }, html("b", { class: "grow" }, userText(key)), state, button), progress);
  abort.signal.onabort = () => card.remove();
  byId("uploads").append(card);

  const onProgress = (/** @type {number} */ sent) => {
    progress.value = sent;
    update(state, `${bytes(sent)} of ${bytes(file.size)}`);
    // After the last byte, the object may be written in any case.
    button.hidden = sent === file.size;
  };
  const send = async () => {
    /** @type {Info | null} */
    const old = await call("GET", "object", { key }, { signal: abort.signal }).catch((error) => {
      throw error instanceof Forbidden && isSignedIn() ? new Error("your key may not write here") : error;
    });
    const body = [old && html("p", {}, userText(key), ` exists, with ${bytes(old.size)}. The new file has ${bytes(file.size)}.`)];
    if (!old || (await dialog({ title: "Replace this object?", body, confirm: "Replace", cancel: "Skip", isDestructive: true }))) {
      const options = { body: file, timeoutMs: 0, signal: abort.signal, onProgress };
      await call("PUT", "object", { key, version: old?.version ?? "0" }, options).finally(() => attempt(list));
    }
    card.remove();
  };
  uploads = uploads.then(send).catch((error) => {
    progress.replaceWith(html("p", { class: "error" }, ...messageOf(error)));
    update(state, "failed");
    update(button, "Dismiss");
    button.hidden = false;
  });
}

byId("refresh").onclick = () => attempt(list);
byId("upload").onclick = () => byId("files").click();
byId("files").onchange = () => {
  [...(inputById("files").files ?? [])].forEach(upload);
  inputById("files").value = "";
};
byId("prefix").oninput = () => {
  clearTimeout(typing);
  typing = setTimeout(() => {
    if (byId("objects-page").hidden) return;
    const prefix = inputById("prefix").value;
    history.replaceState(null, "", link(prefix));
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
    [...transfer.files].forEach(upload);
  });
};
window.onbeforeunload = (event) => {
  if (byId("uploads").querySelector("progress")) event.preventDefault();
};

// The path above a page, and the dialog that deletes a folder.

import { call } from "./api.js";
import { dialog, html, update, userText } from "./dom.js";
import { count } from "./format.js";
import { checkbox, note } from "./forms.js";
import { Bucket, folderLink, placeOf } from "./places.js";
import { deleteAll } from "./s3.js";

/** Returns links to the folders that contain a key. @param {string} key */
export function breadcrumbs(key) {
  const parts = key.split("/").slice(0, -1);
  const link = (/** @type {number} */ index) => html("a", { href: folderLink(`${parts.slice(0, index + 1).join("/")}/`) }, userText(parts[index]));
  return [html("a", { href: folderLink("") }, "All objects"), ...parts.flatMap((_, index) => [" / ", link(index)])];
}

/** Asks, and deletes everything under a prefix. `refresh` runs after each attempt. @type {(prefix: string, refresh: () => unknown) => Promise<boolean>} */
export async function removeFolder(prefix, refresh) {
  const place = await placeOf(prefix);
  const isKept = place instanceof Bucket && place.versioning === "Enabled";
  const usual = `${await place.consequence()}${isKept ? " Objects are restored one at a time." : ""}`;
  const consequence = note(usual);
  const versions = checkbox("Also delete all versions");
  versions.input.onchange = () => update(consequence, versions.input.checked ? "No version will be left. This cannot be undone." : usual);
  const progress = note();
  const submit = async (/** @type {AbortSignal} */ signal) => {
    if (!(place instanceof Bucket)) return call("DELETE", "folders", { prefix }, { timeoutMs: 0 });
    const onProgress = (/** @type {number} */ deleted) => update(progress, `${count(deleted)} deleted so far.`);
    return deleteAll(place.name, place.target(prefix).key, versions.input.checked, signal, onProgress);
  };
  const what = html("p", {}, "This deletes every object in ", html("b", {}, userText(prefix)), " and its subfolders.");
  const body = [what, place instanceof Bucket && place.versioning !== "" && versions.element, consequence, progress];
  return dialog({ title: "Delete this folder?", body, confirm: "Delete", isDestructive: true, submit: (signal) => submit(signal).finally(refresh) });
}

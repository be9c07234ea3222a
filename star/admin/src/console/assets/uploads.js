// The queue of uploads.

import { Forbidden } from "./api.js";
import { byId, dialog, html, messageOf, update, userText } from "./dom.js";
import { bytes } from "./format.js";
import { note } from "./forms.js";
import { placeOf } from "./places.js";

/** Uploads run one at a time. */
let uploads = Promise.resolve();

/** Queues an upload. `refresh` runs after it has been attempted. @type {(key: string, file: File, refresh: () => unknown) => void} */
export function upload(key, file, refresh) {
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
    const place = await placeOf(key);
    // A key that may not read may still add. The write then fails if the object exists.
    const old = await place.stat(key, { signal: abort.signal }).catch((error) => (error instanceof Forbidden ? null : Promise.reject(error)));
    const body = old && [
      html("p", {}, userText(key), ` exists, with ${bytes(old.size)}. The new file has ${bytes(file.size)}.`),
      note(await place.consequence()),
    ];
    if (!body || (await dialog({ title: "Replace this object?", body, confirm: "Replace", cancel: "Skip", isDestructive: true }))) {
      await place.put(key, file, old, { timeoutMs: 0, signal: abort.signal, onProgress }).finally(refresh);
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

window.onbeforeunload = (event) => {
  if (byId("uploads").querySelector("progress")) event.preventDefault();
};

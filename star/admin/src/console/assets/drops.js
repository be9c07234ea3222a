// Uploads the files and folders that are dropped on the object browser, or on the row of a folder or bucket.

import { byId, update, userText } from "./dom.js";
import { openUploadFolder, uploadFolder } from "./objects.js";
import { FILES_MAX, upload } from "./uploads.js";

/** @typedef {import("./uploads.js").LocalFile} LocalFile */

/** Returns the files in these entries and their subfolders. It stops once they are too many. @type {(roots: (FileSystemEntry | File)[], signal: AbortSignal) => Promise<LocalFile[]>} */
async function readFiles(roots, signal) {
  /** @type {LocalFile[]} */
  const found = [];
  /** @type {(entry: FileSystemEntry | File, parent: string) => Promise<unknown>} */
  const visit = async (entry, parent) => {
    const path = parent + entry.name;
    /** @type {<T>(start: (resolve: (value: T) => void, reject: () => void) => void) => Promise<T>} */
    const read = (start) => new Promise((resolve, reject) => start(resolve, () => reject(new Error(`${path} cannot be read. Check its permissions, and drop it again`))));
    if (entry instanceof File) return found.push({ path, file: entry });
    if (entry.isFile) return found.push({ path, file: await read((resolve, reject) => /** @type {FileSystemFileEntry} */ (entry).file(resolve, reject)) });
    const reader = /** @type {FileSystemDirectoryEntry} */ (entry).createReader();
    // Each call returns only some of a folder's entries.
    while (found.length <= FILES_MAX) {
      signal.throwIfAborted();
      /** @type {FileSystemEntry[]} */
      const children = await read((resolve, reject) => reader.readEntries(resolve, reject));
      if (children.length === 0) return;
      await Promise.all(children.map((child) => visit(child, `${path}/`)));
    }
  };
  await Promise.all(roots.map((root) => visit(root, "")));
  return found;
}

document.ondragover = document.ondragleave = document.ondrop = (event) => {
  const { dataTransfer: transfer, target, type } = event;
  if (!transfer?.types.includes("Files") || !(target instanceof Element) || target.matches("input[type=file]")) return;
  // Otherwise the browser would leave the console, and open the file.
  event.preventDefault();
  const row = target.closest("[data-folder]");
  const folder = row?.getAttribute("data-folder") ?? (byId("objects-page").hidden || target.closest("dialog") ? null : uploadFolder());
  const isOver = type === "dragover" && folder !== null;
  document.querySelector(".drop-target")?.classList.remove("drop-target");
  if (isOver) (row ?? byId("listing")).classList.add("drop-target");
  update(byId("drop-hint"), ...(isOver ? ["Drop to upload to ", folder ? userText(folder) : "the top level"] : []));
  transfer.dropEffect = folder === null ? "none" : "copy";
  if (type !== "drop" || folder === null) return;
  // The items are valid only during this event. One that comes from another page has no entry.
  const roots = [...transfer.items].flatMap((item) => item.webkitGetAsEntry() ?? item.getAsFile() ?? []);
  upload(row ? folder : openUploadFolder(), (signal) => readFiles(roots, signal));
};

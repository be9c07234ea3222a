// The queue of uploads. An upload has the files of one drop or choice, and a card that is visible on every page.

import { Forbidden, SignInNeeded, Unavailable } from "./api.js";
import { byId, dialog, html, messageOf, tag, update, userText } from "./dom.js";
import { bytes, count, files } from "./format.js";
import { note } from "./forms.js";
import { placeOf } from "./places.js";

/** A file, with its path below the upload's folder. @typedef {{path: string, file: File}} LocalFile */
/** @typedef {import("./places.js").Info} Info */

/** A browser opens six connections to a host, and the pages need some. */
const PARALLEL_FILES = 4;
const LISTED_FILES_MAX = 100;
export const FILES_MAX = 100_000;

/** Uploads run one at a time. */
let queue = Promise.resolve();
/** The uploads that have a card. @type {Set<Upload>} */
const uploads = new Set();

/** Returns a key's top-level folder, which decides its place. @param {string} key */
const topOf = (key) => key.slice(0, key.indexOf("/") + 1);

/** @type {<T>(items: T[], describe: (item: T, index: number) => import("./dom.js").Child[]) => HTMLElement} */
const shortList = (items, describe) =>
  html(
    "ul",
    { class: "outcomes" },
    ...items.slice(0, LISTED_FILES_MAX).map((item, index) => html("li", {}, ...describe(item, index))),
    items.length > LISTED_FILES_MAX && html("li", { class: "muted" }, `and ${count(items.length - LISTED_FILES_MAX)} more`),
  );

/** Asks whether to replace these objects. @type {(folder: string, existing: [LocalFile, Info][], signal: AbortSignal) => Promise<boolean>} */
async function confirmReplacement(folder, existing, signal) {
  const tops = new Set(existing.map(([{ path }]) => topOf(folder + path)));
  const consequences = new Set(await Promise.all([...tops].map(async (top) => (await placeOf(top)).consequence())));
  signal.throwIfAborted();
  const list = shortList(existing, ([{ path, file }, old]) => [userText(folder + path), note(`It has ${bytes(old.size)}, and the new file has ${bytes(file.size)}.`)]);
  const body = [list, ...[...consequences].map((text) => note(text))];
  if (existing.length === 1) return dialog({ title: "Replace this object?", body, confirm: "Replace", cancel: "Skip", isDestructive: true });
  return dialog({ title: `Replace ${count(existing.length)} objects?`, body, confirm: "Replace all", cancel: "Skip all", isDestructive: true });
}

class Upload {
  abort = new AbortController();
  isRunning = true;
  /** The files that are neither uploaded nor skipped, with their errors. @type {Map<LocalFile, unknown>} */
  left = new Map();
  /** An error that the remaining files would get too. @type {unknown} */
  fatal;
  total = 0;
  skipped = 0;
  failed = 0;
  sentBytes = 0;
  totalBytes = 0;
  /** @type {Map<string, ReturnType<typeof placeOf>>} */
  places = new Map();
  title = html("b", { class: "grow" });
  state = html("span", { class: "muted", "aria-live": "off" }, "waiting");
  progress = html("progress", { value: 0, "aria-label": "Upload" });
  card = html("div", { class: "card" });

  /** @param {string} folder */
  constructor(folder) {
    this.folder = folder;
    update(this.title, "Uploading to ", this.destination());
    const cancel = html("button", { class: "quiet", onclick: () => this.abort.abort() }, "Cancel");
    this.card.append(html("div", { class: "row" }, this.title, this.state, cancel), this.progress);
    this.abort.signal.onabort = () => this.showOutcome();
  }

  destination() {
    return this.folder ? userText(this.folder) : "the top level";
  }

  /** @param {string} key */
  placeOf(key) {
    const place = this.places.get(topOf(key)) ?? placeOf(key);
    this.places.set(topOf(key), place);
    return place;
  }

  /** Uploads the new files first, so that the question about the others holds none of them up. @param {(signal: AbortSignal) => Promise<LocalFile[]>} read */
  async run(read) {
    const { signal } = this.abort;
    signal.throwIfAborted();
    update(this.state, "reading");
    const all = (await read(signal)).sort((a, b) => (a.path < b.path ? -1 : 1));
    if (all.length === 0) throw new Error("there is no file to upload. Empty folders are not stored");
    if (all.length > FILES_MAX) throw new Error(`the console uploads at most ${files(FILES_MAX)} at once. Copy this folder with \`star cp -r\``);
    this.left = new Map(all.map((local) => [local, null]));
    this.total = all.length;
    this.totalBytes = all.reduce((sum, { file }) => sum + file.size, 0);
    update(this.title, "Uploading ", all.length === 1 ? userText(all[0].path) : files(all.length), " to ", this.destination());
    this.showProgress();
    /** @type {Map<LocalFile, Info>} */
    const existing = new Map();
    await this.forEach(all, async (local) => {
      const key = this.folder + local.path;
      const place = await this.placeOf(key);
      // A key that may not read may still add. The write then fails if the object exists.
      const old = await place.stat(key, { signal }).catch((error) => (error instanceof Forbidden ? null : Promise.reject(error)));
      if (old) existing.set(local, old);
      else await this.put(local, null);
    });
    if (existing.size === 0) return;
    if (await confirmReplacement(this.folder, [...existing], signal)) return this.forEach([...existing.keys()], (local) => this.put(local, existing.get(local) ?? null));
    for (const local of existing.keys()) this.left.delete(local);
    this.skipped = existing.size;
  }

  /** Runs an action for several files at a time. It records a file's error, and throws one that ends the upload. @type {(all: LocalFile[], action: (local: LocalFile) => Promise<void>) => Promise<void>} */
  forEach = async (all, action) => {
    const next = all.values();
    const work = async () => {
      for (const local of next) {
        if (this.fatal || this.abort.signal.aborted) return;
        await action(local).catch((error) => this.recordFailure(local, error));
      }
    };
    await Promise.all(Array.from({ length: PARALLEL_FILES }, work));
    this.abort.signal.throwIfAborted();
    if (this.fatal) throw this.fatal;
  };

  /** @type {(local: LocalFile, old: Info | null) => Promise<void>} */
  put = async (local, old) => {
    let counted = 0;
    const onProgress = (/** @type {number} */ sent) => {
      this.sentBytes += sent - counted;
      counted = sent;
      this.showProgress();
    };
    const key = this.folder + local.path;
    await (await this.placeOf(key)).put(key, local.file, old, { timeoutMs: 0, signal: this.abort.signal, onProgress });
    this.left.delete(local);
    onProgress(local.file.size);
  };

  /** @type {(local: LocalFile, error: unknown) => Promise<void>} */
  recordFailure = async (local, error) => {
    if (this.abort.signal.aborted) return;
    // The browser reports a file that it cannot read as a failed connection.
    const isReadable = await local.file.slice(0, 1).arrayBuffer().then(() => true, () => false);
    if (!isReadable) this.left.set(local, new Error("the file cannot be read, or has changed since you chose it. Choose it again"));
    else if (error instanceof Unavailable || error instanceof SignInNeeded) this.fatal ??= error;
    else this.left.set(local, error);
    this.failed++;
    this.showProgress();
  };

  showProgress() {
    this.progress.value = this.totalBytes ? this.sentBytes / this.totalBytes : 0;
    const done = this.total > 1 && `${count(this.total - this.left.size)} done, `;
    update(this.state, this.failed > 0 && tag(`${count(this.failed)} failed`, "bad"), " ", done, `${bytes(this.sentBytes)} of ${bytes(this.totalBytes)}`);
  }

  showOutcome() {
    this.isRunning = false;
    const isCancelled = this.abort.signal.aborted;
    const failures = [...this.left].filter(([, error]) => error);
    const hasFailed = failures.length > 0 || (!isCancelled && !!this.fatal);
    const uploaded = this.total - this.left.size - this.skipped;
    const amount = uploaded === this.total ? files(uploaded) : `${count(uploaded)} of ${files(this.total)}`;
    const verdict = isCancelled ? "Upload cancelled" : hasFailed ? "Upload failed" : "Upload finished";
    const summary = html("span", { class: "grow" }, html("b", {}, `${verdict}: `), `${amount} uploaded to `, this.destination(), this.skipped > 0 && `, ${count(this.skipped)} skipped`);
    const retry = () => {
      this.remove();
      upload(this.folder, async () => [...this.left.keys()]);
    };
    const buttons = [
      this.left.size > 0 && html("button", { class: "quiet accent", onclick: retry }, "Retry"),
      html("button", { class: "quiet", onclick: () => this.remove() }, "Dismiss"),
    ];
    const describe = (/** @type {[LocalFile, unknown]} */ [{ path }, error], /** @type {number} */ index) => [
      String(error) !== String(failures[index - 1]?.[1]) && html("p", { class: "reason" }, ...messageOf(error)),
      userText(path),
    ];
    this.card.className = hasFailed ? "card bad" : isCancelled ? "card" : "card good";
    this.card.replaceChildren(html("div", { class: "row" }, summary, ...buttons));
    if (isCancelled && this.sentBytes > 0) this.card.append(note("A file that was completely sent may have been stored too."));
    if (!isCancelled && this.fatal) this.card.append(html("p", { class: "reason" }, ...messageOf(this.fatal)));
    if (failures.length) this.card.append(shortList(failures, describe));
  }

  remove() {
    this.card.remove();
    uploads.delete(this);
  }
}

/** Removes the cards of the uploads that have succeeded. */
function removeFinished() {
  for (const one of uploads) if (!one.isRunning && one.left.size === 0 && !one.fatal) one.remove();
}

/**
 * Queues the upload of the files that `read` returns. The document gets the event `uploaded` at its end.
 * @type {(folder: string, read: (signal: AbortSignal) => Promise<LocalFile[]>) => void}
 */
export function upload(folder, read) {
  removeFinished();
  const added = new Upload(folder);
  uploads.add(added);
  byId("uploads").prepend(added.card);
  queue = queue.then(async () => {
    await added.run(read).catch((error) => {
      added.fatal = error;
    });
    added.showOutcome();
    document.dispatchEvent(new Event("uploaded"));
  });
}

export const isUploading = () => [...uploads].some((one) => one.isRunning);

/** Cancels all uploads, and removes their cards. The result settles when their requests have ended. */
export function clear() {
  for (const one of uploads) {
    one.abort.abort();
    one.remove();
  }
  return queue;
}

window.addEventListener("hashchange", removeFinished);
window.onbeforeunload = (event) => {
  if (isUploading()) event.preventDefault();
};

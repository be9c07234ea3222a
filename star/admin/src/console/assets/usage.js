// Shows the usage of buckets. Without a quota that takes a scan, so few run at once, and the tab keeps their results.

import { Forbidden, STORED_USAGE, call, failure } from "./api.js";
import { html, messageOf, update } from "./dom.js";
import { age, bytes, count, objects } from "./format.js";
import { parse, text } from "./xml-tree.js";

/**
 * @typedef {{bytes: number, objects: number}} Usage
 * @typedef {{bytes: number | null, objects: number | null}} Quota
 * @typedef {Usage & {measuredMs: number, dueMs: number}} Measurement
 * @typedef {{name: string, created_ms?: number, quota: Quota | null, usage: Usage | null}} Bucket
 */

const SCANS_MAX = 2;
const REUSE_MS_MIN = 5 * 60_000;
/** How long a result is reused, as a multiple of the time that its scan took. */
const REUSE_FACTOR = 100;
const AGE_REDRAW_MS = 20_000;

/** @type {(() => Promise<void>)[]} */
const queue = [];
let running = 0;
let visit = new AbortController();

/** @type {() => Map<string, Measurement>} */
const stored = () => new Map(JSON.parse(sessionStorage.getItem(STORED_USAGE) ?? "[]"));

/** @param {Map<string, Measurement>} measurements */
const store = (measurements) => sessionStorage.setItem(STORED_USAGE, JSON.stringify([...measurements]));

/** @param {string} bucket */
function forget(bucket) {
  const measurements = stored();
  if (measurements.delete(bucket)) store(measurements);
}

/** Cancels the running and the queued scans. The next call aborts the returned signal. */
export function cancelScans() {
  queue.length = 0;
  visit.abort();
  visit = new AbortController();
  return visit.signal;
}

function startScans() {
  for (const scan of queue.splice(0, SCANS_MAX - running)) {
    running++;
    scan().finally(() => {
      running--;
      startScans();
    });
  }
}

/** @type {(bucket: string, signal: AbortSignal) => Promise<Measurement>} */
async function scan(bucket, signal) {
  const startMs = Date.now();
  const result = await call("GET", "usage", { bucket }, { signal, timeoutMs: 0 });
  const found = parse(result.document);
  if (result.status !== 200) throw failure(result.status, text(found, "Message"));
  const measuredMs = Date.now();
  const dueMs = measuredMs + Math.max(REUSE_MS_MIN, (measuredMs - startMs) * REUSE_FACTOR);
  return { bytes: Number(text(found, "Bytes")), objects: Number(text(found, "Objects")), measuredMs, dueMs };
}

/** @type {(used: Usage, quota: Quota | null) => import("./dom.js").Child[]} */
function amounts(used, quota) {
  const size = typeof quota?.bytes === "number" ? `${bytes(used.bytes)} of ${bytes(quota.bytes)}` : bytes(used.bytes);
  const number = typeof quota?.objects === "number" ? `${count(used.objects)} of ${objects(quota.objects)}` : objects(used.objects);
  const part = (/** @type {keyof Usage} */ unit) => (quota?.[unit] === 0 ? 1 : used[unit] / (quota?.[unit] ?? Infinity));
  const value = Math.max(part("bytes"), part("objects"));
  const bar = quota && html("progress", { value, class: value >= 0.9 ? "bad" : "accent", "aria-label": "Quota in use" });
  return [html("p", {}, `${size}, `, html("span", { class: "muted" }, number)), bar];
}

/** @param {number} unixMs */
const ageOf = (unixMs) => html("time", { datetime: new Date(unixMs).toISOString() }, age(unixMs));

/**
 * Shows a bucket's usage. With `measuresIfDue`, it queues a scan unless a recent result is known.
 * @type {(bucket: Bucket, measuresIfDue?: boolean) => HTMLElement}
 */
export function usageOf({ name, created_ms = 0, quota, usage }, measuresIfDue = false) {
  const element = html("div", { class: "usage" });
  if (usage) {
    update(element, ...amounts(usage, quota));
    return element;
  }
  // Another client may have deleted the bucket, and created it again.
  if ((stored().get(name)?.measuredMs ?? Infinity) < created_ms) forget(name);
  let known = stored().get(name) ?? null;
  /** @param {...import("./dom.js").Child} state */
  const show = (...state) => update(element, ...(known ? amounts(known, null) : []), html("p", { class: known ? "muted small" : "muted" }, ...state));
  const showAge = () => (known ? show("Measured ", ageOf(known.measuredMs), " · ", button) : show(button));
  const run = async (/** @type {AbortSignal} */ signal) => {
    show("Measuring…");
    try {
      known = await scan(name, signal);
      store(stored().set(name, known));
      showAge();
    } catch (error) {
      if (error instanceof Forbidden) update(element, html("span", { class: "muted", title: "Your key may not see this bucket's usage" }, "–"));
      else if (!signal.aborted) show(...(known ? ["Measured ", ageOf(known.measuredMs), ". "] : []), "Cannot measure: ", ...messageOf(error), " · ", button);
    }
  };
  const measure = () => {
    const { signal } = visit;
    show(...(known ? ["Measured ", ageOf(known.measuredMs), " · "] : []), "Waiting…");
    queue.push(() => run(signal));
    startScans();
  };
  const button = html("button", { type: "button", class: "link accent", onclick: measure }, "Measure");
  if (measuresIfDue && (known?.dueMs ?? 0) <= Date.now()) measure();
  else showAge();
  return element;
}

document.addEventListener("written", (event) => forget(/** @type {CustomEvent<string>} */ (event).detail));

setInterval(() => {
  for (const element of document.querySelectorAll(".usage time")) update(element, age(Date.parse(element.getAttribute("datetime") ?? "")));
}, AGE_REDRAW_MS);

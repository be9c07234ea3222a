// The dialogs that roll a bucket back: the time, the result of a dry run, and the result.

import { call } from "./api.js";
import { dialog, facts, html, tag, update, userText } from "./dom.js";
import { count, exactTime } from "./format.js";
import { field, note } from "./forms.js";
import { reportWrite } from "./s3.js";

/** @typedef {"RESTORED" | "DELETED" | "LOST" | "UNKNOWN" | "FAILED"} Status */
/** @typedef {{status: Status, key: string, reason?: string}} Outcome */
/** @typedef {{checked: number, counts: Record<Status, number>, examples: Outcome[], warning: string | null, beganMs: number}} Totals */
/** @typedef {{bucket: string, prefix: string, toMs: number}} Rollback */

/** The most keys that are shown of each status. */
const EXAMPLES_MAX = 100;

/** The labels in a dry run and afterwards. Keys that stay unchanged come first. @type {[Status, string, string][]} */
const LABELS = [
  ["LOST", "Lost", "Lost"],
  ["UNKNOWN", "Unknown", "Unknown"],
  ["FAILED", "Would fail", "Failed"],
  ["RESTORED", "To restore", "Restored"],
  ["DELETED", "To delete", "Deleted"],
];

/** @returns {Totals} */
const noTotals = () => ({ checked: 0, counts: { RESTORED: 0, DELETED: 0, LOST: 0, UNKNOWN: 0, FAILED: 0 }, examples: [], warning: null, beganMs: 0 });

/** @param {Totals} totals */
const changes = ({ counts }) => counts.RESTORED + counts.DELETED;

/** @param {number} unixMs */
const bothZones = (unixMs) => `${exactTime(unixMs)} in your time zone (${new Date(unixMs).toISOString()})`;

/**
 * Adds page after page to `totals`. A cancellation takes effect between pages, so that no change is cut off.
 * @type {(rollback: Rollback, isDryRun: boolean, totals: Totals, progress: HTMLElement, signal: AbortSignal) => Promise<void>}
 */
async function run({ bucket, prefix, toMs }, isDryRun, totals, progress, signal) {
  const query = { bucket, prefix, to_ms: String(toMs), dry_run: String(isDryRun) };
  /** @type {string | null} */
  let after = "";
  while (after !== null) {
    signal.throwIfAborted();
    update(progress, `${count(totals.checked)} keys checked so far.`);
    /** @type {{checked: number, keys: Outcome[], next: string | null, warning: string | null, stopped: string | null, began_ms: number}} */
    const page = await call("POST", "rollback", { ...query, after, ...(totals.beganMs > 0 && { began_ms: String(totals.beganMs) }) }, { timeoutMs: 0 });
    totals.checked += page.checked;
    totals.warning = page.warning;
    totals.beganMs = page.began_ms;
    for (const outcome of page.keys) if (++totals.counts[outcome.status] <= EXAMPLES_MAX) totals.examples.push(outcome);
    if (page.stopped) throw new Error(page.stopped);
    after = page.next;
  }
}

/** @type {(rollback: Rollback, totals: Totals, isDryRun: boolean) => import("./dom.js").Child[]} */
function describe({ bucket, prefix, toMs }, { checked, counts, examples, warning }, isDryRun) {
  const labels = LABELS.map(([status, planned, done]) => ({ status, label: isDryRun ? planned : done })).filter(({ status }) => counts[status] > 0);
  /** @type {[string, string][]} */
  const numbers = labels.map(({ status, label }) => [label, count(counts[status])]);
  const rows = labels.flatMap(({ status, label }) =>
    examples
      .filter((outcome) => outcome.status === status)
      .map(({ key, reason }) => html("li", {}, tag(label), " ", userText(key), !!reason && html("div", { class: "muted" }, userText(reason)))),
  );
  const left = counts.LOST + counts.UNKNOWN + counts.FAILED;
  return [
    facts([["Keys in", userText(`${bucket}/${prefix}`)], ["Back to", bothZones(toMs)], ["Checked", count(checked)], ...numbers]),
    !!warning && note(`Note: ${warning}.`),
    left > 0 && html("p", { class: "error" }, `${count(left)} of the keys cannot be rolled back.`),
    rows.length > 0 && html("ul", { class: "outcomes" }, ...rows),
    labels.some(({ status }) => counts[status] > EXAMPLES_MAX) && note(`These are the first ${EXAMPLES_MAX} of each kind. The command line lists all.`),
  ];
}

/**
 * Asks for a time, shows a dry run, and rolls back after a confirmation. `undoMs` is the proposed time.
 * @type {(bucket: string, prefix: string, refresh: () => unknown, undoMs?: number) => Promise<void>}
 */
export async function rollBack(bucket, prefix, refresh, undoMs) {
  const input = html("input", { type: "datetime-local", step: undoMs ? "0.001" : "1", required: "" });
  if (undoMs) input.value = new Date(undoMs - new Date(undoMs).getTimezoneOffset() * 60_000).toISOString().slice(0, -1);
  // A local time is ambiguous when the clocks go back, so an unchanged proposal is not parsed.
  const proposed = input.value;
  const rollback = { bucket, prefix, toMs: 0 };
  const progress = note();
  let planned = noTotals();
  const hasPlan = await dialog({
    title: "Roll back to an earlier time",
    body: [
      html("p", {}, "This returns every key that begins with ", html("b", {}, userText(`${bucket}/${prefix}`)), " to its state at that time."),
      field(`Time (${Intl.DateTimeFormat().resolvedOptions().timeZone})`, input),
      note("A dry run first shows what would change."),
      progress,
    ],
    confirm: "Dry run",
    submit: (signal) => {
      rollback.toMs = undoMs && input.value === proposed ? undoMs : new Date(input.value).getTime();
      planned = noTotals();
      return run(rollback, true, planned, progress, signal).finally(() => update(progress));
    },
  });
  if (!hasPlan) return;
  if (changes(planned) === 0) {
    await dialog({ title: planned.examples.length ? "No key can be rolled back" : "Nothing to roll back", body: describe(rollback, planned, true), confirm: "OK", cancel: "Close" });
    return;
  }
  let done = noTotals();
  const isDone = await dialog({
    title: "Roll back these keys?",
    body: [...describe(rollback, planned, true), note("This adds versions and delete markers, and removes none. Keep the page open."), progress],
    confirm: "Roll back",
    isDestructive: true,
    submit: async (signal) => {
      // After a failure, an undo must still return to the time before the first attempt.
      done = { ...noTotals(), beganMs: done.beganMs };
      try {
        await run(rollback, false, done, progress, signal);
      } catch (error) {
        if (!done.beganMs || !(error instanceof Error)) throw error;
        throw new Error(`${error.message}. To undo it, roll back to ${bothZones(done.beganMs)}`);
      } finally {
        update(progress);
        reportWrite(bucket);
        await refresh();
      }
    },
  });
  if (!isDone) return;
  const body = [...describe(rollback, done, false), note(`To undo it, roll back to ${bothZones(done.beganMs)}.`)];
  if (await dialog({ title: "Rolled back", body, confirm: "Undo…", cancel: "Close" })) await rollBack(bucket, prefix, refresh, done.beganMs);
}

// The page with a bucket's settings.

import { aclForm, blockForm, policyForm, publicForm } from "./bucket-access.js";
import { removeBucket, setVersioning } from "./buckets.js";
import { byId, clearPage, dialog, html, update } from "./dom.js";
import { checkbox, columns, field, note, panel, select, tagsForm } from "./forms.js";
import { lifecycleForm } from "./lifecycle.js";
import { notificationsForm } from "./notifications.js";
import { folderLink } from "./places.js";
import * as s3 from "./s3.js";
import { unfinishedUploadsForm } from "./unfinished-uploads.js";
import { usageOf } from "./usage.js";
import { indented, parse } from "./xml-tree.js";

/** @typedef {import("./forms.js").Form} Form */

const UNITS = { 1: "bytes", [2 ** 20]: "MiB", [2 ** 30]: "GiB", [2 ** 40]: "TiB" };
const CORS_EXAMPLE = `<CORSConfiguration>
  <CORSRule>
    <AllowedOrigin>https://example.com</AllowedOrigin>
    <AllowedMethod>GET</AllowedMethod>
  </CORSRule>
</CORSConfiguration>`;

/** @type {(bucket: string) => Promise<Form>} */
async function versioningForm(bucket) {
  const status = s3.text(await s3.readXml({ bucket }, "versioning"), "Status");
  const keeps = checkbox("Keep old versions of objects", status === "Enabled");
  /** @type {Record<string, string>} */
  const remarks = {
    Enabled: "Replaced and deleted objects can be restored. If you turn this off, the existing versions stay.",
    Suspended: "Versioning is suspended. Earlier versions stay, but new writes replace each other.",
  };
  const save = async () => {
    const body = [html("p", {}, "Objects that are written from now on cannot be restored once they are replaced or deleted.")];
    const suspends = status === "Enabled" && !keeps.input.checked;
    if (suspends && !(await dialog({ title: "Stop keeping old versions?", body, confirm: "Suspend versioning", isDestructive: true }))) return false;
    return (keeps.input.checked || status) && setVersioning(bucket, keeps.input.checked ? "Enabled" : "Suspended");
  };
  return { body: [keeps.element, note(remarks[status] ?? "Replaced and deleted objects are lost. Once enabled, versioning can only be suspended.")], save };
}

/** @type {(bucket: string) => Promise<Form>} */
async function lockForm(bucket) {
  const lock = await s3.readXml({ bucket }, "object-lock");
  const mode = select({ "": "None", GOVERNANCE: "Governance", COMPLIANCE: "Compliance" }, s3.text(lock, "Mode"));
  const period = html("input", { type: "number", min: 1, required: "", value: s3.text(lock, "Years") || s3.text(lock, "Days") || 30 });
  const unit = select({ Days: "days", Years: "years" }, s3.text(lock, "Years") ? "Years" : "Days");
  const toggle = () => [period, unit].forEach((control) => control.toggleAttribute("disabled", !mode.value));
  mode.onchange = toggle;
  toggle();
  const save = async () => {
    const warnings = [
      !lock && "Object lock can never be turned off again, and versioning then stays on.",
      mode.value === "COMPLIANCE" && `No key can delete a new version for ${period.value} ${unit.value.toLowerCase()}, even if you change this default later.`,
    ];
    const body = warnings.flatMap((warning) => (warning ? [html("p", {}, warning)] : []));
    if (body.length && !(await dialog({ title: "Lock objects in this bucket?", body, confirm: "Lock", isDestructive: true }))) return false;
    const rule = mode.value && s3.xml("Rule", [s3.xml("DefaultRetention", [s3.xml("Mode", mode.value), s3.xml(unit.value, period.value)])]);
    return s3.write({ bucket }, "object-lock", s3.xml("ObjectLockConfiguration", [s3.xml("ObjectLockEnabled", "Enabled"), rule]));
  };
  const fields = columns(field("Default retention", mode), field("Period", period), field("Unit", unit));
  const state = lock ? "Object lock is on. The default applies to new versions." : "Object lock is off. It needs versioning.";
  return { body: [fields, note(`${state} An admin key can override governance, but not compliance.`)], save, button: lock ? "Save" : "Enable" };
}

/** Returns the shortest number and unit that give exactly this many bytes. @type {(bytes: number | null) => {number: string, unit: string}} */
function withUnit(bytes) {
  if (!bytes) return { number: String(bytes ?? ""), unit: String(2 ** 30) };
  const choices = Object.keys(UNITS).map((unit) => ({ number: String(Number((bytes / Number(unit)).toFixed(3))), unit }));
  const exact = choices.filter(({ number, unit }) => Math.round(Number(number) * Number(unit)) === bytes);
  return exact.sort((a, b) => a.number.length - b.number.length)[0];
}

/** @type {(bucket: string) => Promise<Form>} */
async function quotaForm(bucket) {
  const found = await s3.readXml({ bucket }, "quota");
  const number = (/** @type {string} */ path) => [...(found?.querySelectorAll(path) ?? [])].map((element) => Number(element.textContent))[0] ?? null;
  const quota = { bytes: number("Quota > Bytes"), objects: number("Quota > Objects") };
  const hasQuota = quota.bytes !== null || quota.objects !== null;
  const usage = { bytes: number("Usage > Bytes") ?? 0, objects: number("Usage > Objects") ?? 0 };
  const limit = withUnit(quota.bytes);
  const unit = select(UNITS, limit.unit);
  const size = html("input", { type: "number", min: 0, step: "any", placeholder: "No limit", value: limit.number });
  const objects = html("input", { type: "number", min: 0, placeholder: "No limit", value: quota.objects ?? "" });
  const save = () => {
    const limits = [size.value && s3.xml("Bytes", Math.round(size.valueAsNumber * Number(unit.value))), objects.value && s3.xml("Objects", objects.valueAsNumber)];
    return s3.write({ bucket }, "quota", limits.some(Boolean) ? s3.xml("Quota", limits) : "", { timeoutMs: 0 });
  };
  const used = usageOf({ name: bucket, quota: hasQuota ? quota : null, usage: hasQuota ? usage : null });
  const fields = columns(field("Size limit", size), field("Unit", unit), field("Object limit", objects));
  return { body: [used, fields, note("Old versions count too. Saving needs an admin key, and scans the bucket.")], save };
}

/** @type {(bucket: string) => Promise<Form>} */
async function corsForm(bucket) {
  const rules = await s3.read({ bucket }, "cors");
  const text = html("textarea", { class: "code", rows: rules ? 9 : 3, spellcheck: "false", placeholder: "No rules" }, rules && indented(parse(rules.responseText)));
  const insert = html("button", { type: "button", class: "link accent", onclick: () => Object.assign(text, { value: text.value || CORS_EXAMPLE, rows: 9 }) }, "Insert an example");
  const remark = note("They let web pages of other origins use the bucket. ", !rules && insert);
  return { body: [field("Rules in S3's XML", text), remark], save: () => s3.write({ bucket }, "cors", text.value.trim()) };
}

export const clear = () => clearPage("bucket-page");

/** @param {URLSearchParams} query */
export async function show(query) {
  const isLatestLoad = clear();
  const bucket = query.get("name") ?? "";
  // A policy may deny this request, and an admin must still reach the form that changes it.
  await s3.request("GET", { bucket }, { location: "" }).catch((error) => s3.hasCode(error, "AccessDenied") || Promise.reject(error));
  if (!isLatestLoad()) return;
  /** @type {ReturnType<typeof panel>} */
  const reads = panel("Public access", () => publicForm(bucket), () => policy.reload());
  const policy = panel("Policy", () => policyForm(bucket), reads.reload);
  const access = [reads, policy, panel("Public access block", () => blockForm(bucket), reads.reload), panel("ACLs", () => aclForm(bucket), reads.reload)];
  const cors = panel("CORS", () => corsForm(bucket));
  /** @type {ReturnType<typeof panel>} */
  const lifecycle = panel("Lifecycle", () => lifecycleForm(bucket, () => lifecycle.reload()));
  /** @type {ReturnType<typeof panel>} */
  const notifications = panel("Notifications", () => notificationsForm(bucket, () => notifications.reload()));
  const usage = panel("Usage and quota", () => quotaForm(bucket));
  /** @type {ReturnType<typeof panel>} */
  const unfinished = panel("Unfinished uploads", () => unfinishedUploadsForm(bucket, () => Promise.all([unfinished.reload(), usage.reload()])));
  const data = [
    usage,
    unfinished,
    panel("Versioning", () => versioningForm(bucket)),
    panel("Object lock", () => lockForm(bucket)),
    panel("Tags", () => tagsForm({ bucket })),
    lifecycle,
    notifications,
  ];
  const remove = async () => (await removeBucket(bucket)) && location.assign("#buckets");
  const heading = html(
    "div",
    { class: "heading" },
    html("h2", {}, html("a", { href: "#buckets" }, "Buckets"), ` / ${bucket}`),
    html("button", { onclick: remove }, "Delete bucket"),
    html("a", { class: "button", href: folderLink(`${bucket}/`) }, "Browse"),
  );
  const stacks = [[...access, cors], data].map((panels) => html("div", { class: "stack" }, ...panels.map(({ element }) => element)));
  update(byId("bucket-page"), heading, html("div", { class: "panels" }, ...stacks));
}

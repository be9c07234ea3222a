// The fields for a key's rights, policies and expiry.

import { html, update } from "./dom.js";
import { localTime, printable } from "./format.js";
import { checkbox, field, note } from "./forms.js";

/**
 * @typedef {"read" | "write" | "add" | "put" | "delete" | "manage"} Right
 * @typedef {Partial<Record<Right, string[]>> & {admin?: boolean}} Rights
 * @typedef {{rights: Rights, policies: string[], expires_ms: number | null}} Values
 */

/** @type {{name: Right, label: string, example: string, tone: string}[]} */
export const RIGHTS = [
  { name: "read", label: "Prefixes to read, one per line", example: "images/", tone: "accent" },
  { name: "write", label: "Prefixes to write, delete and read", example: "orders/", tone: "second" },
  { name: "manage", label: "Buckets to manage: write, and also publish and lock", example: "website/", tone: "bad" },
  { name: "add", label: "Add: create objects, but never replace one", example: "backups/", tone: "good" },
  { name: "put", label: "Put: create and replace objects", example: "uploads/", tone: "second" },
  { name: "delete", label: "Delete objects and versions", example: "backups/locks/", tone: "bad" },
];

const PREFIXES = "Some prefixes";
const POLICIES = "S3 policies";
/** @type {Record<string, Rights>} */
const PRESETS = {
  "Read everything": { read: [""] },
  "Read and add everywhere, but never replace or delete": { read: [""], add: [""] },
  "Read and write everything": { write: [""] },
  Admin: { admin: true },
};
const EXAMPLE_POLICY = '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}]}';
/** A later time does not fit into the field. */
const EXPIRY_MS_MAX = Date.UTC(9999, 11, 30);

/** @type {(right: Right, prefix: string) => string} */
export const describeRight = (right, prefix) => `${right} ${prefix ? `“${prefix}”` : "everything"}`;

/** Indents a policy, and escapes the characters that are invisible or reorder text. @param {string} text */
export function indented(text) {
  const escaped = (/** @type {string} */ character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  try {
    return JSON.stringify(JSON.parse(text), null, 2).replace(/[\p{Bidi_Control}\u200b\ufeff]/gu, escaped);
  } catch {
    return text;
  }
}

/** @param {Rights} rights */
const canonical = (rights) => JSON.stringify([!!rights.admin, ...RIGHTS.map(({ name }) => rights[name] ?? [])]);

/** @param {string} prefix */
const fitsOnLine = (prefix) => prefix.trim() !== "" && !/[\r\n]/.test(prefix);

/** A right that no line of text can express gets a checkbox, so that saving does not drop it. @param {Rights} rights */
function prefixFields(rights) {
  const parts = RIGHTS.map(({ name, label, example }) => {
    const prefixes = rights[name] ?? [];
    const area = html("textarea", { placeholder: example, spellcheck: "false" });
    area.value = prefixes.filter(fitsOnLine).join("\n");
    const others = prefixes.filter((prefix) => !fitsOnLine(prefix));
    const kept = others.map((prefix) => ({ prefix, ...checkbox(`Keep: ${printable(describeRight(name, prefix))}`, true) }));
    const read = () => [...area.value.split("\n").filter(fitsOnLine), ...kept.filter(({ input }) => input.checked).map(({ prefix }) => prefix)];
    return { name, read, elements: [field(label, area), ...kept.map(({ element }) => element)] };
  });
  const admin = checkbox("Keep: admin", !!rights.admin);
  const help = note(
    "“photos” means “photos/”, and “team*” covers every bucket that begins so. A key that writes a whole bucket also creates and deletes it, " +
      "enables versioning, and sets tags, CORS and lifecycle rules. Where an admin has enabled ACLs or object lock, writers use them on their objects.",
  );
  const byAction = html("div", { class: "stack" }, ...parts.slice(3).flatMap(({ elements }) => elements));
  const details = html("details", {}, html("summary", {}, "Rights by action, which include no reads"), byAction);
  details.open = parts.slice(3).some(({ name }) => rights[name]?.length);
  return {
    element: html("div", { class: "stack" }, !!rights.admin && admin.element, ...parts.slice(0, 3).flatMap(({ elements }) => elements), help, details),
    /** @type {() => Rights} */
    read: () => ({ admin: admin.input.checked, ...Object.fromEntries(parts.map(({ name, read }) => [name, read()])) }),
  };
}

/** @param {string[]} policies */
function policyFields(policies) {
  const list = html("div", { class: "stack" });
  /** @type {(() => string)[]} */
  const readers = [];
  const add = (text = "") => {
    const area = html("textarea", { class: "code", rows: 10, placeholder: indented(EXAMPLE_POLICY), spellcheck: "false" });
    area.value = indented(text);
    const shown = area.value;
    readers.push(() => (area.value === shown ? text : area.value));
    list.append(field(`Policy ${readers.length}`, area));
    return area;
  };
  for (const text of policies.length ? policies : [""]) add(text);
  const more = html("button", { type: "button", class: "link accent", onclick: () => add().focus() }, "Add a policy");
  const help = note("Each policy must allow a request, so removing one can give the key more. An empty field removes its policy. This key works only through S3.");
  return {
    element: html("div", { class: "stack" }, list, html("p", {}, more), help),
    read: () => readers.map((read) => read()).filter((text) => text.trim()),
  };
}

/**
 * Returns the fields, and a function that reads them. `warn` returns the warning for the present values, or "".
 * @type {(initial: Values, warn?: (values: Values) => string) => {element: HTMLElement, read: () => Values}}
 */
export function keyForm(initial, warn = () => "") {
  const preset = Object.keys(PRESETS).find((label) => canonical(PRESETS[label]) === canonical(initial.rights));
  // A change from a preset to some prefixes must not keep the preset's rights.
  const prefixes = prefixFields(preset ? {} : initial.rights);
  const policies = policyFields(initial.policies);
  const choice = html("select", {}, ...[PREFIXES, ...Object.keys(PRESETS), POLICIES].map((label) => html("option", {}, label)));
  choice.value = initial.policies.length ? POLICIES : (preset ?? PREFIXES);
  const expiry = html("input", { type: "datetime-local" });
  if (initial.expires_ms !== null) expiry.value = localTime(Math.min(initial.expires_ms, EXPIRY_MS_MAX));
  // The field has no seconds, and a local time is ambiguous when the clocks go back. So an unchanged one is not parsed.
  const shownExpiry = expiry.value;
  const readExpiry = () => (expiry.value ? new Date(expiry.value).getTime() : null);
  /** @type {() => Values} */
  const read = () => ({
    rights: choice.value === PREFIXES ? prefixes.read() : (PRESETS[choice.value] ?? {}),
    policies: choice.value === POLICIES ? policies.read() : [],
    expires_ms: expiry.value === shownExpiry ? initial.expires_ms : readExpiry(),
  });
  const warning = html("p", { class: "warning", role: "status" });
  const fields = [field("Rights", choice), prefixes.element, policies.element, field("Expires, in local time (empty for never)", expiry), warning];
  const element = html("div", { class: "stack" }, ...fields);
  const redraw = () => {
    prefixes.element.hidden = choice.value !== PREFIXES;
    policies.element.hidden = choice.value !== POLICIES;
    update(warning, warn(read()));
  };
  element.oninput = element.onchange = redraw;
  redraw();
  return { element, read };
}

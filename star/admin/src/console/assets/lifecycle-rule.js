// One lifecycle rule: its description in words, and the fields that edit it.

import { html, update, userText } from "./dom.js";
import { bytes, count } from "./format.js";
import { checkbox, columns, field, note } from "./forms.js";
import { all, element, ensureChild, indented, set, text } from "./xml-tree.js";

/** @typedef {import("./xml-tree.js").Tree} Tree */
/** @typedef {import("./dom.js").Child} Child */

const NUMBER_MAX = 2 ** 31 - 1;

/** Returns 0 for a missing number. @type {(rule: Tree, name: string) => number} */
const number = (rule, name) => Number(text(rule, name));

/** @param {number} value */
const days = (value) => `${count(value)} ${value === 1 ? "day" : "days"}`;

/** A rule can have its prefix in three places, and empty ones besides. @param {Tree} rule */
const prefixElement = (rule) => all(rule, "Prefix").find((prefix) => prefix.text) ?? all(rule, "Prefix").at(0);

/** @param {Tree} rule */
const removesMarkers = (rule) => text(rule, "ExpiredObjectDeleteMarker").trim() === "true";

/** @param {Tree} rule */
export const isEnabled = (rule) => text(rule, "Status") === "Enabled";

/** @param {Tree} rule */
export function expiresWholeBucket(rule) {
  const isFiltered = prefixElement(rule)?.text || all(rule, "Tag").length || number(rule, "ObjectSizeGreaterThan") || text(rule, "ObjectSizeLessThan");
  return isEnabled(rule) && !isFiltered && Boolean(text(rule, "Days") || text(rule, "Date"));
}

/** Returns whether `rule` deletes old versions that all `earlier` rules keep. @type {(rule: Tree, earlier: Tree[]) => boolean} */
export function deletesMoreVersions(rule, earlier) {
  const limits = ["NoncurrentDays", "NewerNoncurrentVersions"];
  const deletes = (/** @type {Tree} */ one) => isEnabled(one) && limits.some((name) => number(one, name));
  const filter = (/** @type {Tree} */ one) => JSON.stringify([prefixElement(one)?.text, all(one, "Filter").map((tree) => indented(tree))]);
  const keepsNoMore = (/** @type {Tree} */ old) => deletes(old) && filter(old) === filter(rule) && limits.every((name) => number(old, name) <= number(rule, name));
  return deletes(rule) && !earlier.some(keepsNoMore);
}

/** Says which objects a rule covers. @type {(rule: Tree) => Child[]} */
function scope(rule) {
  const code = (/** @type {string} */ value) => html("code", {}, userText(value));
  const sizes = (/** @type {string} */ name, /** @type {string} */ relation) => all(rule, name).map((limit) => [`${relation} ${bytes(Number(limit.text))}`]);
  const prefix = prefixElement(rule)?.text;
  const conditions = [
    ...(prefix ? [["the prefix ", code(prefix)]] : []),
    ...all(rule, "Tag").map((tag) => ["the tag ", code(text(tag, "Key")), " = ", code(text(tag, "Value"))]),
    ...sizes("ObjectSizeGreaterThan", "more than"),
    ...sizes("ObjectSizeLessThan", "less than"),
  ];
  if (!conditions.length) return ["In ", html("b", {}, "the whole bucket"), ":"];
  return [...conditions.flatMap((condition, index) => [index ? " and " : "For objects with ", ...condition]), ":"];
}

/** Says what a rule deletes, with a sentence for each action. @param {Tree} rule */
export function actions(rule) {
  const expiry = number(rule, "Days");
  const date = text(rule, "Date").slice(0, 10);
  const noncurrent = number(rule, "NoncurrentDays");
  const kept = number(rule, "NewerNoncurrentVersions");
  const uploads = number(rule, "DaysAfterInitiation");
  const when = noncurrent ? ` ${days(noncurrent)} after they were replaced or deleted` : " of any age";
  const except = kept ? `, except the newest ${count(kept)} of each object` : "";
  return [
    expiry && `Delete objects ${days(expiry)} after they were written.`,
    date && `Delete objects of any age from ${date} (UTC) on.`,
    (noncurrent || kept) && `Permanently delete old versions${when}${except}.`,
    removesMarkers(rule) && "Remove delete markers that have no versions left.",
    uploads && `Delete unfinished uploads ${days(uploads)} after they began.`,
  ].flatMap((sentence) => sentence || []);
}

/** @param {Tree} rule */
export function describe(rule) {
  const sentences = actions(rule);
  const list = html("ul", {}, ...(sentences.length ? sentences : ["Delete nothing."]).map((sentence) => html("li", {}, sentence)));
  return html("div", { class: "description" }, html("p", {}, ...scope(rule)), list);
}

/** @type {(rule: Tree, prefix: string) => void} */
function setPrefix(rule, prefix) {
  let target = prefixElement(rule);
  if (!target) {
    const filter = ensureChild(rule, "Filter");
    // S3 wants several conditions inside And.
    if (filter.children.length && !all(filter, "And").length) filter.children = [element("And", filter.children)];
    target = ensureChild(all(filter, "And")[0] ?? filter, "Prefix");
  }
  target.text = prefix;
}

/**
 * Returns a rule's fields. `edited` applies only the changed ones to a copy, so everything that they cannot show stays as it is.
 * @type {(rule: Tree) => {body: Child[], edited: () => Tree}}
 */
export function ruleFields(rule) {
  /** @type {((copy: Tree) => void)[]} */
  const edits = [];
  /** @type {(attributes: import("./dom.js").Attributes, apply: (copy: Tree, value: string) => void) => HTMLInputElement} */
  const input = (attributes, apply) => {
    const control = html("input", { spellcheck: "false", autocapitalize: "none", ...attributes });
    // This can differ from the attribute: a field drops line breaks.
    const shown = control.value;
    edits.push((copy) => control.value !== shown && apply(copy, control.value));
    return control;
  };
  /** @type {(action: string, name: string, placeholder: string) => HTMLInputElement} */
  const numberInput = (action, name, placeholder) =>
    input({ type: "number", min: 1, max: NUMBER_MAX, placeholder, value: number(rule, name) || "" }, (copy, value) => set(copy, [action, name], value && String(Number(value))));

  const name = input({ value: text(rule, "ID"), maxlength: 255, placeholder: "Optional" }, (copy, value) => set(copy, ["ID"], value));
  const prefix = input({ value: prefixElement(rule)?.text ?? "", placeholder: "Any" }, setPrefix);
  const hasDate = text(rule, "Date") !== "";
  const expiry = numberInput("Expiration", "Days", hasDate ? "On a date" : "Never");
  expiry.disabled = hasDate;
  const noncurrent = numberInput("NoncurrentVersionExpiration", "NoncurrentDays", "Not by age");
  const kept = numberInput("NoncurrentVersionExpiration", "NewerNoncurrentVersions", "Not by number");
  const uploads = numberInput("AbortIncompleteMultipartUpload", "DaysAfterInitiation", "Never");
  const markers = checkbox("Remove expired delete markers", removesMarkers(rule));
  edits.push((copy) => markers.input.checked !== removesMarkers(rule) && set(copy, ["Expiration", "ExpiredObjectDeleteMarker"], markers.input.checked ? "true" : ""));

  const edited = () => {
    const copy = structuredClone(rule);
    for (const edit of edits) edit(copy);
    return copy;
  };
  const summary = html("div", { class: "summary", "aria-live": "polite" }, describe(rule));
  const fields = html(
    "div",
    { class: "stack rule-fields", oninput: () => update(summary, describe(edited())) },
    columns(field("Rule name", name), field("Prefix", prefix)),
    columns(field("Days until objects expire", expiry), field("Days until unfinished uploads expire", uploads)),
    columns(field("Days until old versions expire", noncurrent), field("Newest old versions to keep", kept)),
    markers.element,
  );
  const hasMore = ["Tag", "ObjectSizeGreaterThan", "ObjectSizeLessThan", "Date"].some((name) => all(rule, name).length);
  return { body: [fields, summary, hasMore && note("The rule's tags, sizes and date stay as they are. You can change them in the XML.")], edited };
}

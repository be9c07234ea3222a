// The list of a bucket's lifecycle rules, and the dialogs that change it. Each change is saved at once.

import { dialog, html, tag, userText } from "./dom.js";
import { field, note } from "./forms.js";
import { actions, deletesMoreVersions, describe, expiresWholeBucket, isEnabled, ruleFields } from "./lifecycle-rule.js";
import { Bucket, placeOf } from "./places.js";
import * as s3 from "./s3.js";
import { all, element, indented, parse, set, text } from "./xml-tree.js";

/** @typedef {import("./xml-tree.js").Tree} Tree */

const NEW_RULE = "<Rule><Status>Enabled</Status><Filter><Prefix/></Filter></Rule>";
const EXISTING = "Rules also apply to existing objects.";

/** @param {string} bucket */
const readRules = async (bucket) => (await s3.read({ bucket }, "lifecycle"))?.responseText ?? "";

/** @param {Tree[]} rules */
const toXml = (rules) => (rules.length ? indented(element("LifecycleConfiguration", rules)) : "");

/** Says whether expired objects can be restored. @param {string} bucket */
async function consequence(bucket) {
  const place = await placeOf(`${bucket}/`);
  const isKept = place instanceof Bucket && place.versioning === "Enabled";
  return isKept ? "An expired object becomes an old version, which you can restore until a rule deletes it." : place.consequence();
}

/** @type {(bucket: string, reload: () => Promise<void>) => Promise<import("./forms.js").Form>} */
export async function lifecycleForm(bucket, reload) {
  const loaded = await readRules(bucket);
  const rules = all(parse(loaded), "Rule");

  /** @param {string} source */
  const save = async (source) => {
    const known = new Set(rules.map((rule) => indented(rule)));
    const unfiltered = all(parse(source), "Rule").filter((rule) => expiresWholeBucket(rule) && !known.has(indented(rule)));
    if (unfiltered.length) {
      const body = [...unfiltered.map(describe), note(`${EXISTING} ${await consequence(bucket)}`)];
      const isConfirmed = await dialog({ title: `Expire every object in ${bucket}?`, body, confirm: "Expire all objects", isDestructive: true });
      if (!isConfirmed) throw new Error("nothing was saved. A prefix limits a rule to some objects");
    }
    const stricter = all(parse(source), "Rule").filter((rule) => deletesMoreVersions(rule, rules));
    if (stricter.length) {
      const body = [...stricter.map(describe), note(`${EXISTING} Deleted versions cannot be restored.`)];
      const isConfirmed = await dialog({ title: `Keep fewer old versions in ${bucket}?`, body, confirm: "Delete old versions", isDestructive: true });
      if (!isConfirmed) throw new Error("nothing was saved");
    }
    // S3 replaces all rules at once, which would undo another admin's change.
    if ((await readRules(bucket)) !== loaded) throw new Error("the rules were changed in the meantime, and that change was kept. Load the page again");
    await s3.write({ bucket }, "lifecycle", source);
    await reload();
  };

  /** @type {(old: Tree, replacements: Tree[]) => Promise<void>} */
  const replace = (old, replacements) => save(toXml(rules.flatMap((rule) => (rule === old ? replacements : [rule]))));

  /** Without a rule, it adds one. @param {Tree} [rule] */
  const edit = async (rule) => {
    const { body, edited } = ruleFields(rule ?? parse(NEW_RULE));
    const submit = () => {
      const result = edited();
      if (!actions(result).length) throw new Error("the rule deletes nothing. Enter a number of days or versions");
      return rule ? replace(rule, [result]) : save(toXml([...rules, result]));
    };
    const remark = rule && !isEnabled(rule) ? "This rule stays disabled." : `${EXISTING} ${await consequence(bucket)}`;
    await dialog({ title: rule ? "Edit the lifecycle rule" : "Add a lifecycle rule", body: [...body, note(remark)], confirm: "Save", submit });
  };

  /** @param {Tree} rule */
  const toggle = async (rule) => {
    const copy = structuredClone(rule);
    set(copy, ["Status"], isEnabled(rule) ? "Disabled" : "Enabled");
    const submit = () => replace(rule, [copy]);
    if (isEnabled(rule)) return submit();
    await dialog({ title: "Enable this rule?", body: [describe(rule), note(`${EXISTING} ${await consequence(bucket)}`)], confirm: "Enable", submit });
  };

  /** @param {Tree} rule */
  const remove = (rule) =>
    dialog({ title: "Remove this rule?", body: [describe(rule), note("Removing it deletes no objects.")], confirm: "Remove", submit: () => replace(rule, []) });

  const editXml = () => {
    const source = html("textarea", { class: "code", rows: 16, spellcheck: "false", placeholder: "No rules" }, toXml(rules));
    const body = [field("Rules in S3's XML", source), note(`${EXISTING} An empty text removes all rules.`)];
    return dialog({ title: "Lifecycle rules", body, confirm: "Save", submit: () => save(source.value.trim()) });
  };

  /** @type {(label: string, style: string, onclick: () => unknown) => HTMLElement} */
  const button = (label, style, onclick) => html("button", { type: "button", class: style, onclick }, label);
  /** @param {Tree} rule */
  const item = (rule) => {
    const name = html("p", { class: "grow" }, html("b", {}, userText(text(rule, "ID"))), " ", !isEnabled(rule) && tag("disabled"));
    const buttons = [
      button("Edit", "quiet accent", () => edit(rule)),
      button(isEnabled(rule) ? "Disable" : "Enable", "quiet", () => toggle(rule)),
      button("Remove", "quiet", () => remove(rule)),
    ];
    const heading = html("div", { class: "row" }, name, html("div", {}, ...buttons));
    return html("div", { class: isEnabled(rule) ? "rule" : "rule muted", role: "group", "aria-label": text(rule, "ID") }, heading, describe(rule));
  };
  const empty = rules.length === 0 && note("No rules. A rule deletes objects, old versions or unfinished uploads automatically.");
  const footer = html("div", { class: "row buttons" }, button("Edit as XML", "quiet accent", editXml), button("Add a rule", "", () => edit()));
  return { body: [...rules.map(item), empty, footer] };
}

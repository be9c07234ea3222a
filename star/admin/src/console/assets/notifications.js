// The list of a bucket's notification rules, and the dialogs that change it. Each change is saved at once.

import { call } from "./api.js";
import { dialog, facts, html, userText } from "./dom.js";
import { checkbox, columns, field, note, select } from "./forms.js";
import * as s3 from "./s3.js";
import { all, indented, parse, text } from "./xml-tree.js";

/** @typedef {import("./xml-tree.js").Tree} Tree */

/** @param {string} bucket */
const readRules = async (bucket) => (await s3.read({ bucket }, "notification"))?.responseText ?? "";

/** Returns the name in `arn:minio:sqs::NAME:webhook`. @param {Tree} rule */
const webhookOf = (rule) => text(rule, "Queue").split(":")[4] ?? "";

/** @param {Tree} rule */
function describe(rule) {
  /** @param {string} name */
  const filter = (name) => {
    const found = all(rule, "FilterRule").find((one) => text(one, "Name") === name);
    return found ? userText(text(found, "Value")) : null;
  };
  const events = all(rule, "Event").map((event) => event.text);
  return facts([
    ["Events", userText(events.join(", "))],
    ["Prefix", filter("prefix")],
    ["Suffix", filter("suffix")],
  ]);
}

/** @type {(bucket: string, reload: () => Promise<void>) => Promise<import("./forms.js").Form>} */
export async function notificationsForm(bucket, reload) {
  const loaded = await readRules(bucket);
  const rules = all(parse(loaded), "QueueConfiguration");

  /** @type {(kept: Tree[], added?: string) => Promise<void>} */
  const save = async (kept, added = "") => {
    // S3 replaces all rules at once, which would undo another admin's change.
    if ((await readRules(bucket)) !== loaded) throw new Error("the rules were changed in the meantime, and that change was kept. Load the page again");
    await s3.write({ bucket }, "notification", s3.xml("NotificationConfiguration", [...kept.map((rule) => indented(rule)), added]));
    await reload();
  };

  const add = async () => {
    /** @type {{name: string, arn: string}[]} */
    const webhooks = await call("GET", "webhooks", { bucket });
    if (webhooks.length === 0) throw new Error("there are no webhooks. An admin adds one with `star webhook add NAME URL`");
    const webhook = select(Object.fromEntries(webhooks.map(({ name, arn }) => [arn, name])));
    const kinds = Object.entries({ "s3:ObjectCreated:*": checkbox("Written objects", true), "s3:ObjectRemoved:*": checkbox("Deleted objects", true) });
    const prefix = html("input", { spellcheck: "false", placeholder: "Any" });
    const suffix = html("input", { spellcheck: "false", placeholder: "Any" });
    const submit = () => {
      const events = kinds.filter(([, box]) => box.input.checked).map(([name]) => s3.xml("Event", name));
      if (events.length === 0) throw new Error("the rule sends nothing. Choose written or deleted objects");
      const filled = Object.entries({ prefix, suffix }).filter(([, input]) => input.value);
      const filters = filled.map(([name, input]) => s3.xml("FilterRule", [s3.xml("Name", name), s3.xml("Value", input.value)]));
      const filter = filters.length ? s3.xml("Filter", [s3.xml("S3Key", filters)]) : "";
      return save(rules, s3.xml("QueueConfiguration", [s3.xml("Queue", webhook.value), ...events, filter]));
    };
    const body = [field("Webhook", webhook), ...kinds.map(([, box]) => box.element), columns(field("Prefix", prefix), field("Suffix", suffix))];
    await dialog({ title: "Add a notification", body, confirm: "Save", submit });
  };

  /** @param {Tree} rule */
  const remove = (rule) => {
    const body = [describe(rule), note("Its events that are not delivered within a few seconds are dropped.")];
    return dialog({ title: "Remove this notification?", body, confirm: "Remove", submit: () => save(rules.filter((other) => other !== rule)) });
  };

  /** @param {Tree} rule */
  const item = (rule) => {
    const name = html("p", { class: "grow" }, html("b", {}, userText(webhookOf(rule))), " ", userText(text(rule, "Id")));
    const button = html("button", { type: "button", class: "quiet", onclick: () => remove(rule) }, "Remove");
    return html("div", { class: "rule", role: "group", "aria-label": webhookOf(rule) }, html("div", { class: "row" }, name, button), describe(rule));
  };
  const empty = rules.length === 0 && note("No notifications. They tell a webhook about written and deleted objects.");
  const footer = html("div", { class: "row buttons" }, html("button", { type: "button", onclick: add }, "Add a notification"));
  return { body: [...rules.map(item), empty, footer] };
}

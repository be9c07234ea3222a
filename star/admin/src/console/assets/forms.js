// Fields, and cards that each load and save one setting.

import { retryAfterOutage } from "./api.js";
import { html, messageOf, update } from "./dom.js";
import * as s3 from "./s3.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{body: Child[], save?: () => Promise<unknown>, button?: string}} Form */

/** @param {...Child} children */
export const note = (...children) => html("p", { class: "muted" }, ...children);

/** @type {(label: string, control: HTMLElement) => HTMLElement} */
export const field = (label, control) => html("label", {}, label, control);

/** @param {...Child} fields */
export const columns = (...fields) => html("div", { class: "columns" }, ...fields);

/** @type {(label: string, isChecked?: boolean) => {input: HTMLInputElement, element: HTMLElement}} */
export function checkbox(label, isChecked = false) {
  const input = html("input", { type: "checkbox" });
  input.checked = isChecked;
  return { input, element: html("label", { class: "check" }, input, label) };
}

/** @type {(labelsByValue: Record<string, string>, value?: string) => HTMLSelectElement} */
export function select(labelsByValue, value) {
  const element = html("select", {}, ...Object.entries(labelsByValue).map(([value, label]) => html("option", { value }, label)));
  if (value !== undefined) element.value = value;
  return element;
}

/**
 * Returns a card with a form. After `save` succeeds, `afterSave` runs and the form is loaded again. `save` returns false to cancel.
 * @type {(title: string, load: () => Promise<Form>, afterSave?: () => unknown) => {element: HTMLElement, reload: () => Promise<void>}}
 */
export function panel(title, load, afterSave = () => {}) {
  const heading = html("h3", {}, title);
  const element = html("form", { class: "card panel", "aria-label": title }, heading, note("Loading…"));
  const reload = async (outcome = "") => {
    const problem = html("p", { class: "error", role: "alert" });
    /** @type {Form} */
    const { body, save, button: label = "Save" } = await load().catch((error) => {
      retryAfterOutage(error, () => element.checkVisibility() && reload());
      return { body: [note("Not available: ", ...messageOf(error))] };
    });
    const state = html("span", { class: "outcome" }, outcome);
    const button = html("button", {}, label);
    const children = [heading, ...body, problem, save && html("div", { class: "row buttons" }, state, button)];
    element.replaceChildren(...children.flatMap((child) => child || []));
    element.oninput = () => update(state);
    element.onsubmit = async (event) => {
      event.preventDefault();
      button.disabled = true;
      update(problem);
      update(state, "Saving…");
      try {
        if ((await save?.()) !== false) await Promise.all([afterSave(), reload("Saved")]);
      } catch (error) {
        update(problem, ...messageOf(error));
      }
      update(state);
      button.disabled = false;
    };
  };
  reload();
  return { element, reload };
}

/** Edits the tags of a bucket or a version. @type {(target: s3.Target) => Promise<Form>} */
export async function tagsForm(target) {
  const list = html("div", { class: "pairs" });
  const add = (name = "", value = "") => {
    const inputs = [
      html("input", { value: name, "aria-label": "Tag name", placeholder: "Name", required: "", spellcheck: "false" }),
      html("input", { value, "aria-label": "Tag value", placeholder: "Value", spellcheck: "false" }),
    ];
    const row = html("div", {}, ...inputs);
    row.append(html("button", { type: "button", class: "quiet", onclick: () => row.remove() }, "Remove"));
    list.append(row);
    return inputs[0];
  };
  for (const tag of s3.all(await s3.readXml(target, "tagging"), "Tag")) add(s3.text(tag, "Key"), s3.text(tag, "Value"));
  const save = () => {
    const pairs = [...list.children].map((row) => [...row.querySelectorAll("input")]);
    const tags = pairs.map(([name, value]) => s3.xml("Tag", [s3.xml("Key", name.value), s3.xml("Value", value.value)]));
    return s3.write(target, "tagging", tags.length ? s3.xml("Tagging", [s3.xml("TagSet", tags)]) : "");
  };
  return { body: [list, html("p", {}, html("button", { type: "button", class: "link accent", onclick: () => add().focus() }, "Add a tag"))], save };
}

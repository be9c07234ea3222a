// Builds elements. Strings always become text nodes, never markup.

import { SignInNeeded } from "./api.js";
import { printable } from "./format.js";

/** @typedef {Node | string | null | false} Child */
/** @typedef {Record<string, string | number | (() => unknown)>} Attributes */

/** Returns a listener that ignores events while its action runs, such as the second half of a double click. @param {() => unknown} action */
function oneAtATime(action) {
  let isRunning = false;
  return async () => {
    if (isRunning) return;
    isRunning = true;
    await attempt(action);
    isRunning = false;
  };
}

/**
 * Sets attributes, and listeners for names such as `onclick`.
 * @type {<T extends Element>(element: T, attributes: Attributes, children: Child[]) => T}
 */
const build = (element, attributes, children) => {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name.slice(2), oneAtATime(value));
    else element.setAttribute(name, String(value));
  }
  element.append(...children.flatMap((child) => child || []));
  return element;
};

/** @type {<K extends keyof HTMLElementTagNameMap>(tag: K, attributes?: Attributes, ...children: Child[]) => HTMLElementTagNameMap[K]} */
export const html = (tag, attributes = {}, ...children) => build(document.createElement(tag), attributes, children);

/** @type {(tag: string, attributes: Attributes, ...children: Child[]) => SVGElement} */
export const svg = (tag, attributes, ...children) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {string} id */
export const inputById = (id) => /** @type {HTMLInputElement} */ (byId(id));

/** Shows a user's text, isolated from the writing direction of its neighbours. @param {string} text */
export const userText = (text) => html("bdi", {}, printable(text));

/** Shows a message, with the commands between its backticks as code. @param {string} text */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html("code", {}, part) : part));

/** @type {(text: Child, tone?: string) => HTMLElement} */
export const tag = (text, tone = "") => html("span", { class: `tag ${tone}` }, text);

/** Lists names with their values, except for empty ones. @param {[Child, Child][]} pairs */
export const facts = (pairs) =>
  html("dl", {}, ...pairs.filter(([, value]) => value).flatMap(([name, value]) => [html("dt", {}, name), html("dd", {}, value)]));

/** Builds a table. A heading such as `Size.number` has a class after its dot. @type {(headings: string[], rows: Node[]) => HTMLTableElement} */
export function table(headings, rows) {
  const cells = headings.map((heading) => heading.split(".")).map(([name, style = ""]) => html("th", { class: style }, name));
  return html("table", {}, html("thead", {}, html("tr", {}, ...cells)), html("tbody", {}, ...rows));
}

/**
 * Replaces an element's children, unless they are equal. That keeps a selection, and a screen reader does not repeat them.
 * @type {(element: Element, ...children: Child[]) => void}
 */
export const update = (element, ...children) => {
  const next = build(/** @type {Element} */ (element.cloneNode()), {}, children);
  if (!next.isEqualNode(element)) element.replaceChildren(...next.childNodes);
};

/** The number of times that each page was emptied. @type {Map<string, number>} */
const loads = new Map();

/** Empties a page. The result tells whether this is still its latest load, so that a late response does not replace a newer one. @param {string} id */
export function clearPage(id) {
  const number = (loads.get(id) ?? 0) + 1;
  loads.set(id, number);
  update(byId(id));
  return () => loads.get(id) === number;
}

/** @param {unknown} error */
export const messageOf = (error) => withCode(error instanceof Error ? error.message : String(error));

/** Shows an error above the page, unless the form for signing in already explains it. @param {unknown} error */
function showError(error) {
  if (!(error instanceof SignInNeeded) || byId("sign-in").hidden) update(byId("error"), ...messageOf(error));
}

/** Runs a user's action, and shows its error. @param {() => unknown} action */
export async function attempt(action) {
  update(byId("error"));
  try {
    await action();
  } catch (error) {
    showError(error);
  }
}

/**
 * Shows a modal dialog, and returns whether the user has confirmed it. If `submit` fails, the dialog stays open with the error.
 * @param {{title: Child, body: Child[], confirm: string, cancel?: string, isDestructive?: boolean, submit?: (closed: AbortSignal) => unknown}} options
 * @returns {Promise<boolean>}
 */
export function dialog({ title, body, confirm, cancel = "Cancel", isDestructive = false, submit = () => {} }) {
  const heading = html("h2", {}, title);
  const element = html("dialog", { class: "card", "aria-label": heading.textContent });
  const problem = html("p", { class: "error", role: "alert" });
  const button = html("button", { class: isDestructive ? "primary bad" : "primary" }, confirm);
  const buttons = html("div", { class: "row buttons" }, html("button", { type: "button", onclick: () => element.close() }, cancel), button);
  element.append(html("form", {}, heading, ...body, problem, buttons));
  const closed = new AbortController();
  return new Promise((resolve) => {
    element.onclose = () => {
      element.remove();
      closed.abort(new Error("it was cancelled. What was done before stays done"));
      // A request that is in flight may still succeed.
      if (!button.disabled) resolve(false);
    };
    // The double click that opened the dialog must not confirm it.
    button.onclick = (event) => {
      if (event.detail > 1) event.preventDefault();
    };
    element.oninput = () => update(problem);
    element.onsubmit = async (event) => {
      event.preventDefault();
      button.disabled = true;
      try {
        await submit(closed.signal);
        resolve(true);
        element.close();
      } catch (error) {
        if (error instanceof SignInNeeded) element.close();
        if (element.open) update(problem, ...messageOf(error));
        else {
          showError(error);
          resolve(false);
        }
      }
      button.disabled = false;
    };
    document.body.append(element);
    element.showModal();
  });
}

/** Starts a download. @type {(url: string, name?: string) => void} */
export const save = (url, name = "") => html("a", { href: url, download: name }).click();

// The page of client keys.

import { call } from "./api.js";
import { byId, dialog, html, save, table, tag, update, userText, withCode } from "./dom.js";
import { time } from "./format.js";
import { field, note } from "./forms.js";

/** @typedef {"read" | "write" | "add" | "put" | "delete"} Right */
/** @typedef {{name: string, id: string, created_ms: number, rights: Partial<Record<Right, string[]>> & {admin: boolean}}} Key */

/** @type {{name: Right, label: string, example: string, tone: string}[]} */
const RIGHTS = [
  { name: "read", label: "Prefixes to read, one per line", example: "images/", tone: "accent" },
  { name: "write", label: "Prefixes to write, delete and read", example: "orders/", tone: "second" },
  { name: "add", label: "Add: create objects, but never replace one", example: "backups/", tone: "good" },
  { name: "put", label: "Put: create and replace objects", example: "uploads/", tone: "second" },
  { name: "delete", label: "Delete objects and versions", example: "backups/locks/", tone: "bad" },
];

/** @param {HTMLTextAreaElement} field */
const prefixes = (field) => field.value.split("\n").filter((line) => line.trim());

async function add() {
  const name = html("input", { required: "", spellcheck: "false", placeholder: "shop" });
  const areas = RIGHTS.map((right) => ({ ...right, area: html("textarea", { placeholder: right.example, spellcheck: "false" }) }));
  const labels = areas.map(({ label, area }) => field(label, area));
  const single = html("details", {}, html("summary", {}, "Rights by action, which include no reads"), html("div", { class: "stack" }, ...labels.slice(2)));
  const fields = [...labels.slice(0, 2), single];
  /** @type {Record<string, () => Partial<Key["rights"]>>} */
  const choices = {
    "Some prefixes": () => Object.fromEntries(areas.map(({ name, area }) => [name, prefixes(area)])),
    "Read everything": () => ({ read: [""] }),
    "Read and add everywhere, but never replace or delete": () => ({ read: [""], add: [""] }),
    "Read and write everything": () => ({ write: [""] }),
    Admin: () => ({ admin: true }),
  };
  const choice = html("select", {}, ...Object.keys(choices).map((label) => html("option", {}, label)));
  choice.onchange = () => fields.forEach((element) => element.toggleAttribute("hidden", choice.selectedIndex > 0));
  const warning = note("Your browser saves the key file. It contains the secret, so keep it private.");
  const submit = async () => {
    const key = { name: name.value.trim(), rights: choices[choice.value]() };
    const file = await call("POST", "keys", {}, { body: JSON.stringify(key) });
    save(URL.createObjectURL(new Blob([JSON.stringify(file, null, 2), "\n"], { type: "application/octet-stream" })), `${key.name}.key`);
  };
  const body = [field("Name", name), field("Rights", choice), ...fields, warning];
  if (await dialog({ title: "Add a key", body, confirm: "Add and download", submit })) await show();
}

/** @param {Key} key */
async function revoke({ name, id }) {
  const denies = `A Deny that names it in a bucket's policy does not bind its replacement. "star keys denies ${id}" lists those buckets.`;
  const body = [html("p", {}, "Its clients lose their access at once. This cannot be undone."), html("p", {}, denies)];
  const submit = () => call("DELETE", "keys", { id });
  if (await dialog({ title: `Revoke the key ${name}?`, body, confirm: "Revoke", isDestructive: true, submit })) await show();
}

/** @param {Key} key */
function row(key) {
  const tags = RIGHTS.flatMap(({ name, tone }) =>
    (key.rights[name] ?? []).map((prefix) => tag(userText(`${name} ${prefix ? `“${prefix}”` : "everything"}`), tone)),
  );
  const rights = [key.rights.admin && tag("admin", "busy"), ...tags];
  return html(
    "tr",
    {},
    html("td", {}, html("b", {}, userText(key.name))),
    html("td", {}, html("div", { class: "row" }, ...rights)),
    html("td", { class: "wide" }, html("code", {}, key.id)),
    html("td", { class: "wide muted" }, time(key.created_ms)),
    html("td", { class: "actions" }, html("button", { class: "quiet", onclick: () => revoke(key) }, "Revoke")),
  );
}

export const clear = () => update(byId("keys-page"));

export async function show() {
  clear();
  /** @type {{keys: Key[], is_required: boolean} | null} */
  const keyring = await call("GET", "keys");
  const heading = html("div", { class: "heading" }, html("h2", {}, "Client keys"));
  if (!keyring) {
    const why = "This process has no key folder. In a cluster without keys, anyone who reaches a server can read and change every object.";
    const steps = "star keys init    # then copy the folder to every server\nstar keys add admin --admin\nstar keys require";
    const help = html("div", { class: "card help" }, html("p", {}, `${why} To close it:`), html("pre", {}, steps));
    return update(byId("keys-page"), heading, help);
  }
  const mode = keyring.is_required ? "Clients without a key are refused." : "The cluster is still open: `star keys require` closes it.";
  heading.append(html("span", { class: "muted" }, ...withCode(mode)), html("button", { class: "primary", onclick: add }, "Add a key"));
  const list = table(["Name", "Rights", "ID.wide", "Created.wide", ""], keyring.keys.map(row));
  update(byId("keys-page"), heading, html("div", { class: "card list" }, list));
}

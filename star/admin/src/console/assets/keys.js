// The page of client keys.

import { call } from "./api.js";
import { byId, dialog, html, save, tag, update, userText, withCode } from "./dom.js";
import { time } from "./format.js";

/** @typedef {{name: string, id: string, created_ms: number, rights: {read: string[], write: string[], admin: boolean}}} Key */

/** @param {HTMLTextAreaElement} field */
const prefixes = (field) => field.value.split("\n").filter((line) => line.trim());

async function add() {
  const name = html("input", { required: "", spellcheck: "false", placeholder: "shop" });
  const [read, write] = ["images/", "orders/"].map((placeholder) => html("textarea", { placeholder, spellcheck: "false" }));
  const fields = [html("label", {}, "Prefixes to read, one per line", read), html("label", {}, "Prefixes to write and read", write)];
  /** @type {Record<string, () => Partial<Key["rights"]>>} */
  const choices = {
    "Some prefixes": () => ({ read: prefixes(read), write: prefixes(write) }),
    "Read everything": () => ({ read: [""] }),
    "Read and write everything": () => ({ write: [""] }),
    Admin: () => ({ admin: true }),
  };
  const choice = html("select", {}, ...Object.keys(choices).map((label) => html("option", {}, label)));
  choice.onchange = () => fields.forEach((field) => field.toggleAttribute("hidden", choice.selectedIndex > 0));
  const note = html("p", { class: "muted" }, "Your browser saves the key file. It contains the secret, so keep it private.");
  const submit = async () => {
    const key = { name: name.value.trim(), rights: choices[choice.value]() };
    const file = await call("POST", "keys", {}, { body: JSON.stringify(key) });
    save(URL.createObjectURL(new Blob([JSON.stringify(file, null, 2), "\n"], { type: "application/octet-stream" })), `${key.name}.key`);
  };
  const body = [html("label", {}, "Name", name), html("label", {}, "Rights", choice), ...fields, note];
  if (await dialog({ title: "Add a key", body, confirm: "Add and download", submit })) await show();
}

/** @param {Key} key */
async function revoke({ name, id }) {
  const body = [html("p", {}, "Its clients lose their access at once. This cannot be undone.")];
  const submit = () => call("DELETE", "keys", { id });
  if (await dialog({ title: `Revoke the key ${name}?`, body, confirm: "Revoke", isDestructive: true, submit })) await show();
}

/** @param {Key} key */
function row(key) {
  const { admin, read, write } = key.rights;
  /** @type {(verb: string, prefixes: string[], tone: string) => Node[]} */
  const tags = (verb, prefixes, tone) => prefixes.map((prefix) => tag(userText(`${verb} ${prefix ? `“${prefix}”` : "everything"}`), tone));
  const rights = [admin && tag("admin", "busy"), ...tags("write", write, "second"), ...tags("read", read, "accent")];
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
  const columns = ["Name", "Rights", "ID", "Created", ""].map((name, index) => html("th", { class: index > 1 ? "wide" : "" }, name));
  const table = html("table", {}, html("thead", {}, html("tr", {}, ...columns)), html("tbody", {}, ...keyring.keys.map(row)));
  update(byId("keys-page"), heading, html("div", { class: "card list" }, table));
}

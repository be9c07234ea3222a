// The page of client keys.

import { call } from "./api.js";
import { byId, clearPage, dialog, facts, html, save, table, tag, update, userText, withCode } from "./dom.js";
import { time } from "./format.js";
import { field, note, select } from "./forms.js";
import { RIGHTS, describeRight, indented, keyForm } from "./key-form.js";

/**
 * @typedef {import("./dom.js").Child} Child
 * @typedef {import("./key-form.js").Values} Values
 * @typedef {{expires_ms: number | null, has_expired: boolean, used_ms: number | null, is_signed_in: boolean}} Secret
 * @typedef {{
 *   name: string, id: string, version: string, created_ms: number, expires_ms: number | null, rights: Values["rights"],
 *   policies: {text: string, summary: string}[], secrets: Secret[],
 * }} Key
 */

/** A change waits for the control plane and for every server. A response that is given up may contain a new secret. */
const CHANGE = { timeoutMs: 120_000 };
const UNTIL_REVOKED = "revoked";
const OLD_SECRET_SECONDS = { 0: "No longer", 3600: "For 1 hour", 86400: "For 1 day", 604800: "For 7 days", [UNTIL_REVOKED]: "Until I revoke it" };

/** @param {string | false} text */
const warning = (text) => html("p", { class: "warning", role: "status" }, text);

/** @param {Key} key */
const isSignedIn = (key) => key.secrets.some((secret) => secret.is_signed_in);

/**
 * Shows the dialog of a change. If `send` returns a key file, that is saved and shown. It reloads the list even after a refusal, which may be a conflict.
 * @param {{title: string, body: Child[], confirm: string, isDestructive?: boolean, name?: () => string, send: () => Promise<any>}} options
 */
async function change({ body, name, send, ...options }) {
  const progress = html("p", { class: "muted", role: "status" });
  /** @type {{id: string, secret: string} | undefined} */
  let file;
  let wasSent = false;
  const submit = async () => {
    wasSent = true;
    update(progress, "Checking the cluster, and waiting for its servers. This takes a few seconds…");
    file = await send().finally(() => update(progress));
  };
  await dialog({ ...options, body: [...body, progress], submit });
  if (file && name) await handOver(name(), file);
  if (wasSent) await show();
}

/** Saves a key file, and shows its secret. @type {(name: string, file: {id: string, secret: string}) => Promise<unknown>} */
function handOver(name, file) {
  const download = () => save(URL.createObjectURL(new Blob([JSON.stringify(file, null, 2), "\n"], { type: "application/octet-stream" })), `${name}.key`);
  download();
  const credentials = facts([
    ["Access key ID", html("code", {}, file.id)],
    ["Secret", html("code", {}, file.secret)],
  ]);
  credentials.className = "credentials";
  const body = [credentials, note("The console shows this secret only now. Your browser saves it in a key file, so keep that private.")];
  return dialog({ title: `The secret of ${name}`, body, confirm: "Download again", cancel: "Close", submit: download });
}

function add() {
  const input = html("input", { required: "", spellcheck: "false", placeholder: "shop" });
  const form = keyForm({ rights: {}, policies: [], expires_ms: null });
  let name = "";
  const send = () => {
    name = input.value.trim();
    return call("POST", "keys", {}, { ...CHANGE, body: JSON.stringify({ name, ...form.read() }) });
  };
  return change({ title: "Add a key", body: [field("Name", input), form.element], confirm: "Add and download", name: () => name, send });
}

/** @param {Key} key */
function edit(key) {
  const { name, id, version, rights, expires_ms } = key;
  const warn = (/** @type {Values} */ values) => {
    if (!isSignedIn(key)) return "";
    if (!values.rights.admin) return "You are signed in with this key. Without admin rights it loses this page, and cannot undo the change.";
    return values.expires_ms === null ? "" : `You are signed in with this key. It locks you out on ${time(values.expires_ms)}.`;
  };
  const form = keyForm({ rights, policies: key.policies.map(({ text }) => text), expires_ms }, warn);
  const send = () => call("PUT", "keys", { id, version }, { ...CHANGE, body: JSON.stringify(form.read()) });
  return change({ title: `Edit the key ${name}`, body: [form.element, note("Its secret stays the same. The change also applies to connected clients.")], confirm: "Save", send });
}

/** @param {Key} key */
function addSecret(key) {
  const { name, id, version } = key;
  const lifetime = select(OLD_SECRET_SECONDS, UNTIL_REVOKED);
  const lockout = warning(false);
  const ends = () => lifetime.value !== UNTIL_REVOKED;
  lifetime.onchange = () => update(lockout, isSignedIn(key) && ends() && "You are signed in with the present secret. When it ends, you need the new one.");
  const help = note("Give the new secret to the key's clients. Share links and temporary keys end with the secret that created them.");
  const send = () => call("POST", "secrets", { id, version, ...(ends() && { old_seconds: lifetime.value }) }, CHANGE);
  const body = [field("The present secret works", lifetime), help, lockout];
  return change({ title: `Give ${name} a new secret`, body, confirm: "Create and download", name: () => name, send });
}

/** @param {Key} key */
function revokeOldSecret({ name, id, version, secrets: [, old] }) {
  const body = [
    html("p", {}, "Its clients, share links and temporary keys lose their access at once. This cannot be undone."),
    note(`Old secret: ${describeUse(old)}.`),
    warning(old.is_signed_in && "You are signed in with the old secret. Afterwards, you need the new one."),
  ];
  const send = () => call("DELETE", "secrets", { id, version }, CHANGE);
  return change({ title: `Revoke the old secret of ${name}?`, body, confirm: "Revoke", isDestructive: true, send });
}

/** @param {Key} key */
function revoke(key) {
  const { name, id } = key;
  const body = [
    html("p", {}, "Its clients lose their access at once. This cannot be undone."),
    html("p", {}, `A Deny that names it in a bucket's policy does not bind its replacement. "star keys denies ${id}" lists those buckets.`),
    warning(isSignedIn(key) && "You are signed in with this key. Afterwards, this page needs another admin key."),
  ];
  const send = () => call("DELETE", "keys", { id }, CHANGE);
  return change({ title: `Revoke the key ${name}?`, body, confirm: "Revoke", isDestructive: true, send });
}

/** @param {Secret} secret */
const describeUse = ({ used_ms }) => (used_ms ? `last used ${time(used_ms)}` : "no use recorded");

/** @param {...Child} children */
const small = (...children) => html("p", { class: "muted small" }, ...children);

/** @param {Key} key */
function rightsOf({ rights, policies }) {
  const tags = RIGHTS.flatMap(({ name, tone }) => (rights[name] ?? []).map((prefix) => tag(userText(describeRight(name, prefix)), tone)));
  const details = policies.map(({ text, summary }) => html("details", {}, html("summary", {}, userText(summary)), html("pre", {}, indented(text))));
  const kind = policies.length > 0 && tag(policies.length === 1 ? "S3 policy" : `${policies.length} S3 policies, which must all allow`);
  return [html("div", { class: "row" }, !!rights.admin && tag("admin", "busy"), ...tags, kind), ...details];
}

/** @param {Key} key */
function secretsOf(key) {
  const [newest, old] = key.secrets;
  if (!old) return [html("p", { class: newest.used_ms ? "" : "muted" }, newest.used_ms ? `Last used ${time(newest.used_ms)}` : "No use recorded")];
  const end = old.expires_ms === null ? "Works until revoked" : `${old.has_expired ? "Ended" : "Works until"} ${time(old.expires_ms)}`;
  const button = html("button", { class: "link accent", onclick: () => revokeOldSecret(key) }, "Revoke old secret");
  return [
    html("p", {}, tag("new secret", "good"), " ", describeUse(newest)),
    html("p", {}, tag("old secret", old.has_expired ? "" : "busy"), " ", describeUse(old)),
    small(end, " · ", button),
  ];
}

/** @param {Key} key */
function row(key) {
  const [newest, old] = key.secrets;
  const expiry = key.expires_ms !== null && tag(`${newest.has_expired ? "Expired" : "Expires"} ${time(key.expires_ms)}`, newest.has_expired ? "bad" : "busy");
  /** @type {(label: string, run: (key: Key) => unknown, tone?: string) => HTMLElement} */
  const action = (label, run, tone = "") => html("button", { class: `quiet ${tone}`, onclick: () => run(key) }, label);
  const name = html("p", {}, html("b", {}, userText(key.name)), " ", isSignedIn(key) && tag("signed in", "accent"));
  return html(
    "tr",
    {},
    html("td", {}, name, small(html("code", {}, key.id)), small(`Created ${time(key.created_ms)}`)),
    html("td", {}, ...rightsOf(key)),
    html("td", { class: "use" }, html("div", { class: "secrets" }, expiry, ...secretsOf(key))),
    html("td", { class: "actions" }, action("Edit", edit, "accent"), (!old || old.has_expired) && action("New secret", addSecret, "accent"), action("Revoke", revoke)),
  );
}

export const clear = () => clearPage("keys-page");

export async function show() {
  const isLatestLoad = clear();
  /** @type {{keys: Key[], is_required: boolean} | null} */
  const keyring = await call("GET", "keys");
  if (!isLatestLoad()) return;
  const heading = html("div", { class: "heading" }, html("h2", {}, "Client keys"));
  if (!keyring) {
    const why = "This process has no key folder. Other users and machines need keys.";
    const steps = "star keys init    # then copy the folder to every server\nstar keys add admin --admin\nstar keys require";
    const help = html("div", { class: "card help" }, html("p", {}, `${why} To close it:`), html("pre", {}, steps));
    return update(byId("keys-page"), heading, help);
  }
  const mode = keyring.is_required ? "Clients without a key are refused." : "Keys are not required until `star keys require`.";
  heading.append(html("span", { class: "muted" }, ...withCode(mode)), html("button", { class: "primary", onclick: add }, "Add a key"));
  const list = table(["Name", "Rights", "Expiry and use", ""], keyring.keys.map(row));
  const remark = html("p", { class: "muted small footnote" }, "The last use can be two minutes behind.");
  update(byId("keys-page"), heading, html("div", { class: "card list" }, list), remark);
}

// The dialog that creates a share link.

import { call } from "./api.js";
import { dialog, html, withCode } from "./dom.js";
import { time } from "./format.js";
import { columns, field, note, select } from "./forms.js";
import * as s3 from "./s3.js";

const STORED_ENDPOINT = "star-s3-endpoint";
const LIFETIMES = { 600: "10 minutes", 3600: "1 hour", 86400: "1 day", 604800: "7 days" };

/** Guesses the gateway's address. A gateway that listens on all interfaces reports a loopback address. @param {string | null} own */
function guessEndpoint(own) {
  const url = new URL(own ?? "http://localhost:9000");
  if (/^(localhost|127\.0\.0\.1|\[::1\])$/.test(url.hostname)) url.hostname = location.hostname;
  return url.origin;
}

/** @type {(url: string, untilMs: number) => Promise<boolean>} */
function showLink(url, untilMs) {
  const link = html("textarea", { class: "code", readonly: "", rows: 6 }, url);
  link.onfocus = () => link.select();
  const body = [field("Link", link), note(`Anybody with this link can read the object until ${time(untilMs)}. It ends earlier if your key or its present secret does.`)];
  const submit = () => (isSecureContext ? navigator.clipboard.writeText(url) : Promise.reject(new Error("this browser copies only over HTTPS. Copy the link by hand")));
  return dialog({ title: "The link is ready", body, confirm: "Copy", cancel: "Close", submit });
}

/** @param {s3.Target} target */
export async function share(target) {
  /** @type {{endpoint: string | null, has_key: boolean}} */
  const defaults = await call("GET", "links");
  if (!defaults.has_key) throw new Error("a link is signed with a key, and this cluster has none. Use the console of `star s3`");
  const guess = guessEndpoint(defaults.endpoint);
  const endpoint = html("input", { type: "url", required: "", spellcheck: "false", value: localStorage.getItem(STORED_ENDPOINT) ?? guess });
  const lifetime = select(LIFETIMES, "86400");
  const body = [
    columns(field("Valid for", lifetime), field("Gateway address", endpoint)),
    note(...withCode(`Enter the address at which the recipient reaches \`star s3\`.${defaults.endpoint ? "" : " This process runs no gateway, so the default is a guess."}`)),
    note(target.version ? "The link is for this version." : "The link always leads to the object's current version."),
  ];
  /** @type {{url: string, secret_expires_ms: number | null}} */
  let link = { url: "", secret_expires_ms: null };
  const submit = async () => {
    link = await call("POST", "links", { ...s3.parameters(target), endpoint: new URL(endpoint.value).href, seconds: lifetime.value });
    if (endpoint.value === guess) localStorage.removeItem(STORED_ENDPOINT);
    else localStorage.setItem(STORED_ENDPOINT, endpoint.value);
  };
  if (!(await dialog({ title: "Share this object", body, confirm: "Create link", submit }))) return;
  await showLink(link.url, Math.min(Date.now() + Number(lifetime.value) * 1000, link.secret_expires_ms ?? Infinity));
}

// Navigation, signing in, and the theme.

import { SignInNeeded, isSignedIn, signIn, signOut } from "./api.js";
import * as bucket from "./bucket-settings.js";
import * as buckets from "./buckets.js";
import { attempt, byId, inputById } from "./dom.js";
import * as keys from "./keys.js";
import * as object from "./object.js";
import * as objects from "./objects.js";
import { poll, refresh } from "./overview.js";
import { cancelScans } from "./usage.js";

const KEY_FILE_BYTES_MAX = 1 << 20;

/** @type {Record<string, (query: URLSearchParams) => unknown>} */
const pages = { overview: refresh, buckets: buckets.show, bucket: bucket.show, objects: objects.show, object: object.show, keys: keys.show };

/** Shows one page, or the form for signing in. @param {string | null} page */
function reveal(page) {
  for (const name of Object.keys(pages)) byId(`${name}-page`).hidden = name !== page;
  byId("sign-in").hidden = page !== null;
  byId("sign-out").hidden = !isSignedIn();
}

async function navigate() {
  const { hash } = location;
  const [name, query] = hash.slice(1).split("?");
  const page = Object.hasOwn(pages, name) ? name : "overview";
  // The page of one bucket or object belongs to the list's link.
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.getAttribute("href")?.startsWith(`#${page}`) ? "page" : null;
  reveal(page);
  cancelScans();
  try {
    await pages[page](new URLSearchParams(query));
  } catch (error) {
    if (hash !== location.hash) return;
    if (!(error instanceof SignInNeeded)) throw error;
    const wasRefused = isSignedIn();
    signOut();
    reveal(null);
    if (wasRefused) throw error;
  }
}

async function signInWithFile() {
  const file = inputById("key-file").files?.[0];
  if (!file) return;
  const key = await file.slice(0, KEY_FILE_BYTES_MAX).text().then(JSON.parse).catch(() => null);
  inputById("key-file").value = "";
  if (!key?.id || !key.secret) throw new Error("this is not a key file. `star keys add` and `star keys file` write one");
  signIn(key.id, key.secret);
  await navigate();
}

byId("key-file").onchange = () => attempt(signInWithFile);
byId("sign-in").onsubmit = (event) => {
  event.preventDefault();
  signIn(inputById("key-id").value.trim(), inputById("key-secret").value.trim());
  inputById("key-secret").value = "";
  attempt(navigate);
};
byId("sign-out").onclick = () => {
  signOut();
  for (const page of [buckets, bucket, objects, object, keys]) page.clear();
  attempt(navigate);
};
byId("unencrypted").hidden = isSecureContext;
// Each call sends the key's secret.
for (const control of byId("sign-in").querySelectorAll("input, button")) control.toggleAttribute("disabled", !isSecureContext);

const { style } = document.documentElement;
style.colorScheme = localStorage.getItem("star-theme") ?? "";
byId("theme").onclick = () => {
  const opposite = matchMedia("(prefers-color-scheme: dark)").matches ? "light" : "dark";
  style.colorScheme = style.colorScheme === opposite ? "" : opposite;
  localStorage.setItem("star-theme", style.colorScheme);
};

window.onhashchange = () => attempt(navigate);
attempt(navigate);
poll();

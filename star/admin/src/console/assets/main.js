// Navigation, signing in, and the theme.

import { SignInNeeded, isSignedIn, retryAfterOutage, signIn, signOut } from "./api.js";
import * as bucket from "./bucket-settings.js";
import * as buckets from "./buckets.js";
import { attempt, byId, dialog, html, inputById, update } from "./dom.js";
import "./drops.js";
import * as keys from "./keys.js";
import * as object from "./object.js";
import * as objects from "./objects.js";
import { poll, refresh } from "./overview.js";
import * as uploads from "./uploads.js";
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

/** Numbers the navigations, so that the failure of an earlier one is ignored. */
let navigation = 0;

async function navigate() {
  const number = ++navigation;
  const [name, query] = location.hash.slice(1).split("?");
  const page = Object.hasOwn(pages, name) ? name : "overview";
  // The page of one bucket or object belongs to the list's link.
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.getAttribute("href")?.startsWith(`#${page}`) ? "page" : null;
  reveal(page);
  update(byId("refusal"));
  cancelScans();
  try {
    await pages[page](new URLSearchParams(query));
  } catch (error) {
    if (number !== navigation) return;
    if (error instanceof SignInNeeded) return reveal(null);
    retryAfterOutage(error, () => number === navigation && attempt(navigate));
    throw error;
  }
}

/** Removes the key, and all that the tab's next key must not see. */
function forgetKey() {
  navigation++;
  signOut();
  cancelScans();
  for (const part of [buckets, bucket, objects, object, keys, uploads]) part.clear();
}

async function confirmSignOut() {
  const body = [html("p", {}, "This cancels the upload. The files that have arrived stay.")];
  // Discarding the parts of a large file still needs the key.
  if (uploads.isUploading() && !(await dialog({ title: "Sign out during an upload?", body, confirm: "Sign out", submit: uploads.clear }))) return;
  forgetKey();
  await navigate();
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
byId("sign-out").onclick = () => attempt(confirmSignOut);
document.addEventListener("refused", (event) => {
  update(byId("refusal"), `${/** @type {CustomEvent<string>} */ (event).detail}.`, uploads.isUploading() && " The upload failed, and some files are missing.");
  forgetKey();
  reveal(null);
});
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

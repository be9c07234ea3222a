// The settings that decide who may use a bucket: public reads, the policy, the public access block and ACLs.

import { summaries } from "./buckets.js";
import { dialog, html, tag, userText } from "./dom.js";
import { checkbox, field, note, select } from "./forms.js";
import * as s3 from "./s3.js";

/** @typedef {import("./forms.js").Form} Form */
/** @typedef {{Sid?: string, Resource?: string | string[]}} Statement */

/** Marks the one statement that the form for public reads manages. */
const SID = "ConsolePublicRead";
const BLOCKS = {
  BlockPublicPolicy: "Refuse new public policies",
  RestrictPublicBuckets: "Ignore what the policy makes public",
  BlockPublicAcls: "Refuse new public ACLs",
  IgnorePublicAcls: "Ignore public ACLs",
};

/** @param {string} bucket */
const policyText = async (bucket) => (await s3.read({ bucket }, "policy"))?.responseText ?? "";

/** @type {(bucket: string) => Promise<{policy: object, statements: Statement[]}>} */
async function parsedPolicy(bucket) {
  const policy = JSON.parse((await policyText(bucket)) || '{"Version": "2012-10-17"}');
  return { policy, statements: [policy.Statement ?? []].flat() };
}

/** Returns the console's statement for these prefixes, or none. @type {(bucket: string, prefixes: string[]) => Statement[]} */
function ownStatements(bucket, prefixes) {
  const Resource = prefixes.map((prefix) => `arn:aws:s3:::${bucket}/${prefix.replace(/[*?$]/g, (wildcard) => `\${${wildcard}}`)}*`);
  const statement = { Sid: SID, Effect: "Allow", Principal: "*", Action: "s3:GetObject", Resource };
  return prefixes.length ? [statement] : [];
}

/** Returns a text that is equal for statements that differ only in their notation. @param {Statement[]} statements */
const canonical = (statements) => JSON.stringify(statements.map((one) => Object.entries(one).map(([name, value]) => [name, [value].flat()]).sort()));

/**
 * Replaces the console's statement, and keeps all others. `shown` are the prefixes that the form was loaded with.
 * @type {(bucket: string, shown: string[], prefixes: string[]) => Promise<unknown>}
 */
async function setPublicPrefixes(bucket, shown, prefixes) {
  const { policy, statements } = await parsedPolicy(bucket);
  // Otherwise the form would drop a condition, or open what another admin has just closed.
  if (prefixes.length && canonical(statements.filter(({ Sid }) => Sid === SID)) !== canonical(ownStatements(bucket, shown))) {
    throw new Error(`the policy's statement ${SID} was edited, and that change was kept. Load the page again, or change it under “Policy”`);
  }
  const own = ownStatements(bucket, prefixes);
  const Statement = [...statements.filter(({ Sid }) => Sid !== SID), ...own];
  return s3.write({ bucket }, "policy", Statement.length ? JSON.stringify({ ...policy, Statement }, null, 2) : "");
}

/** @type {(bucket: string) => Promise<Form>} */
export async function publicForm(bucket) {
  const [{ statements }, buckets] = await Promise.all([parsedPolicy(bucket), summaries()]);
  const allowed = buckets.find(({ name }) => name === bucket)?.public ?? [];
  const resources = statements.filter(({ Sid }) => Sid === SID).flatMap(({ Resource }) => Resource ?? []);
  const old = resources.map((resource) => resource.slice(resource.indexOf("/") + 1).replace(/\*$/, "").replace(/\$\{(.)\}/g, "$1"));
  const choice = select({ none: allowed.length && !old.length ? "Only what other rules allow" : "Nothing", some: "Objects with some prefixes", all: "All objects" }, old.includes("") ? "all" : old.length ? "some" : "none");
  const lines = html("textarea", { placeholder: "images/", spellcheck: "false", rows: 3 }, old.join("\n"));
  const prefixField = field("Prefixes, one per line", lines);
  choice.onchange = () => prefixField.toggleAttribute("hidden", choice.value !== "some");
  prefixField.hidden = choice.value !== "some";
  const save = async () => {
    const prefixes = { all: [""], some: lines.value.split("\n").filter((line) => line.trim()) }[choice.value] ?? [];
    if (choice.value === "some" && !prefixes.length) throw new Error("no prefix is given. Enter one, or choose “Nothing”");
    for (const prefix of prefixes.filter((one) => !old.includes(one))) {
      const inside = prefix.trim().replace(/^\/+/, "");
      const plain = (inside.startsWith(`${bucket}/`) ? inside.slice(bucket.length + 1) : inside).replace(/\*+$/, "");
      const advice = plain ? `Write “${plain}”` : "Choose “All objects”";
      if (plain !== prefix) throw new Error(`“${prefix}” is not a prefix inside the bucket, without its name, a leading /, a final * or outer spaces. ${advice}`);
    }
    const what = html("ul", {}, ...prefixes.map((prefix) => html("li", {}, userText(`${bucket}/${prefix}…`))));
    const body = [html("p", {}, "Anybody who reaches a gateway can then read these objects without a key:"), what, note("You can make them private again, but copies stay with their readers.")];
    const opensMore = prefixes.some((prefix) => !old.some((open) => prefix.startsWith(open)));
    if (opensMore && !(await dialog({ title: "Make objects public?", body, confirm: "Make public", isDestructive: true }))) return false;
    return setPublicPrefixes(bucket, old, prefixes);
  };
  const state = allowed.length ? [tag("public", "busy"), " Anybody may ", userText(allowed.join("; ")), "."] : [tag("private"), " Every request needs a key."];
  const remark = allowed.length
    ? (!old.length || allowed.length > 1) && "Other statements of the policy, or ACLs, make it public. Change those, or block public access."
    : old.length > 0 && "The public access block overrides this choice.";
  return { body: [html("p", {}, ...state), field("Readable without a key", choice), prefixField, remark && note(remark)], save };
}

/** @type {(bucket: string) => Promise<Form>} */
export async function policyForm(bucket) {
  const old = await policyText(bucket);
  const shown = old.includes("\n") || !old ? old : JSON.stringify(JSON.parse(old), null, 2);
  const text = html("textarea", { class: "code", rows: old ? 14 : 4, spellcheck: "false", placeholder: "No policy" }, shown);
  const save = async () => {
    if ((await policyText(bucket)) !== old) throw new Error("the policy was changed in the meantime, and that change was kept. Load the page again");
    return s3.write({ bucket }, "policy", text.value.trim());
  };
  return { body: [field("Policy in JSON", text), note("It takes effect at once. An empty text removes the policy.")], save };
}

/** @type {(bucket: string) => Promise<Form>} */
export async function blockForm(bucket) {
  const block = await s3.readXml({ bucket }, "publicAccessBlock");
  const boxes = Object.entries(BLOCKS).map(([name, label]) => ({ name, ...checkbox(label, s3.text(block, name) === "true") }));
  const flags = () => s3.xml("PublicAccessBlockConfiguration", boxes.map(({ name, input }) => s3.xml(name, input.checked)));
  const save = () => s3.write({ bucket }, "publicAccessBlock", boxes.some(({ input }) => input.checked) ? flags() : "");
  return { body: [...boxes.map(({ element }) => element), note("With all four, nothing is public. Only an admin key can lift a block.")], save };
}

/** @type {(bucket: string) => Promise<Form>} */
export async function aclForm(bucket) {
  const ownership = s3.text(await s3.readXml({ bucket }, "ownershipControls"), "ObjectOwnership");
  const acls = checkbox("Enable ACLs", !["", "BucketOwnerEnforced"].includes(ownership));
  const rule = () => s3.xml("Rule", [s3.xml("ObjectOwnership", acls.input.checked ? "BucketOwnerPreferred" : "BucketOwnerEnforced")]);
  const why = note("Any key that writes objects can then make them public with the ACL public-read. Existing objects stay private. This needs an admin key.");
  return { body: [acls.element, why], save: () => s3.write({ bucket }, "ownershipControls", s3.xml("OwnershipControls", [rule()])) };
}

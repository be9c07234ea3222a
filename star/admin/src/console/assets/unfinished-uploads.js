// The list of a bucket's multipart uploads that were neither completed nor aborted.

import { attempt, dialog, html, table, userText } from "./dom.js";
import { time } from "./format.js";
import { note } from "./forms.js";
import * as s3 from "./s3.js";

const UPLOADS_PER_PAGE = "10";

/** @type {(bucket: string, reload: () => unknown) => Promise<import("./forms.js").Form>} */
export async function unfinishedUploadsForm(bucket, reload) {
  const row = (/** @type {Element} */ upload) => {
    const key = decodeURIComponent(s3.text(upload, "Key"));
    const started = time(Date.parse(s3.text(upload, "Initiated")));
    const discard = async () => {
      const body = [html("p", {}, "The upload of ", userText(key), ` started on ${started}.`), note("Its parts are deleted. If a client is still sending it, that client fails.")];
      const submit = () => s3.request("DELETE", { bucket, key }, { uploadId: s3.text(upload, "UploadId") });
      if (await dialog({ title: "Discard this upload?", body, confirm: "Discard", isDestructive: true, submit })) await reload();
    };
    const button = html("button", { type: "button", class: "quiet", onclick: discard }, "Discard");
    return html("tr", {}, html("td", {}, userText(key)), html("td", { class: "muted" }, started), html("td", { class: "actions" }, button));
  };
  const list = table(["Key", "Started", ""], []);
  const more = html("button", { type: "button", class: "quiet" }, "Show more");
  const append = async (markers = {}) => {
    more.disabled = true;
    const query = { uploads: "", "max-uploads": UPLOADS_PER_PAGE, "encoding-type": "url", ...markers };
    const { responseXML: page } = await s3.request("GET", { bucket }, query).finally(() => more.removeAttribute("disabled"));
    list.tBodies[0].append(...s3.all(page, "Upload").map(row));
    more.hidden = s3.text(page, "IsTruncated") !== "true";
    const next = { "key-marker": decodeURIComponent(s3.text(page, "NextKeyMarker")), "upload-id-marker": s3.text(page, "NextUploadIdMarker") };
    more.onclick = () => attempt(() => append(next));
  };
  await append();
  if (!list.tBodies[0].hasChildNodes()) return { body: [note("None. A large upload is listed here while it runs, or after it was cut off.")] };
  return { body: [list, more, note("Their parts count as usage until they are discarded, at the latest 7 days after the start.")] };
}

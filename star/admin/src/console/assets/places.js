// The two places of objects: an S3 bucket, and the keys outside buckets. Paths always include the bucket's name.

import { Forbidden, call } from "./api.js";
import * as s3 from "./s3.js";

/** @typedef {{version: string, size: number, modified_ms: number | null, content_type?: string | null, isDeleted?: boolean}} Info */
/** @typedef {{key: string, object: Info | null}} Entry */
/** @typedef {{entries: Entry[], next: (() => Promise<Page>) | null}} Page */
/** @typedef {import("./api.js").Options} Options */

/** A larger file is uploaded in parts. */
const PART_BYTES_MIN = 64 << 20;
const PARTS_MAX = 10_000;
const PAGE_ENTRIES = 200;
const PERMANENT = "This cannot be undone.";

/**
 * Handles a refused listing. A key with policies has no rights outside buckets, so its top level consists of its buckets.
 * @type {(prefix: string, error: unknown) => Promise<{entries: Entry[], more: boolean}>}
 */
async function bucketsAsFolders(prefix, error) {
  if (!(error instanceof Forbidden) || prefix.includes("/")) throw error;
  /** @type {{buckets: string[], has_policies: boolean}} */
  const { buckets, has_policies } = await call("GET", "folders");
  if (!has_policies) throw error;
  if (buckets.length === 0) throw new Forbidden("no bucket is listed for your key. Type a bucket's name and a slash into the prefix field");
  return { entries: buckets.filter((name) => name.startsWith(prefix)).map((name) => ({ key: `${name}/`, object: null })), more: false };
}

/** Keys outside buckets. `Info.version` is Star's version. */
export class Native {
  /** @type {(prefix: string, withDeleted?: boolean, after?: string) => Promise<Page>} */
  list = async (prefix, withDeleted, after) => {
    const { entries, more } = await call("GET", "objects", after ? { prefix, after } : { prefix }).catch((error) => bucketsAsFolders(prefix, error));
    return { entries, next: more ? () => this.list(prefix, withDeleted, entries.at(-1).key) : null };
  };

  /** @type {(key: string, options: Options) => Promise<Info | null>} */
  stat = (key, options) => call("GET", "object", { key }, options);

  /** @type {(key: string, file: File, old: Info | null, options: Options) => Promise<unknown>} */
  put = (key, file, old, options) => call("PUT", "object", { key, version: old?.version ?? "0" }, { ...options, body: file });

  /** @type {(key: string, info: Info) => Promise<unknown>} */
  remove = (key, { version }) => call("DELETE", "object", { key, version });

  /** Returns a URL that works once. @type {(key: string) => Promise<string>} */
  ticket = async (key) => (await call("POST", "downloads", { key })).url;

  /** Says what can be undone after a delete or a replacement. */
  consequence = async () => PERMANENT;
}

/** A bucket. `Info.version` is the entity tag. */
export class Bucket {
  /** @param {string} name @param {string | null} versioning "Enabled", "Suspended", "" for never, or null if the key may not read it. */
  constructor(name, versioning) {
    this.name = name;
    this.versioning = versioning;
  }

  /** @type {(path: string, version?: string) => s3.Target & {key: string}} */
  target = (path, version) => ({ bucket: this.name, key: path.slice(this.name.length + 1), version });

  /** @type {(prefix: string, withDeleted?: boolean, next?: Record<string, string>) => Promise<Page>} */
  list = async (prefix, withDeleted, next) => {
    /** @type {Record<string, string> | null} */
    let query = next ?? { prefix: this.target(prefix).key, delimiter: "/", "max-keys": String(PAGE_ENTRIES), ...(withDeleted && { versions: "" }) };
    /** @type {Entry[][]} */
    const [folders, objects] = [[], []];
    // Old versions can fill S3's pages, so each request skips those of the last key.
    while (query && folders.length + objects.length < PAGE_ENTRIES) {
      const page = await s3.listPage(this.name, query);
      for (const key of page.folders) folders.push({ key: `${this.name}/${key}`, object: null });
      for (const { key, etag, size, modifiedMs, isMarker, isLatest } of page.rows) {
        if (isLatest) objects.push({ key: `${this.name}/${key}`, object: { version: etag, size, modified_ms: modifiedMs, isDeleted: isMarker } });
      }
      query = page.next;
      delete query?.["version-id-marker"];
    }
    const after = query;
    return { entries: [...folders, ...objects], next: after && (() => this.list(prefix, withDeleted, after)) };
  };

  /** @type {(path: string, options: Options) => Promise<Info | null>} */
  stat = (path, options) =>
    s3.head(this.target(path), options).then(
      (headers) => ({ version: headers.etag, size: Number(headers["content-length"]), modified_ms: Date.parse(headers["last-modified"]) }),
      (error) => (s3.hasCode(error, "NoSuchKey") ? null : Promise.reject(error)),
    );

  /** @type {(path: string, file: File, old: Info | null, options: Options) => Promise<unknown>} */
  put = async (path, file, old, options) => {
    const target = this.target(path);
    /** @type {Record<string, string>} */
    const headers = old ? { "If-Match": old.version } : { "If-None-Match": "*" };
    if (file.size <= PART_BYTES_MIN) return s3.request("PUT", target, {}, { ...options, headers, body: file });
    const begun = await s3.request("POST", target, { uploads: "" }, { body: file.slice(0, 0, file.type) });
    const uploadId = s3.text(begun.responseXML, "UploadId");
    const partBytes = Math.max(PART_BYTES_MIN, Math.ceil(file.size / PARTS_MAX));
    try {
      /** @type {string[]} */
      const parts = [];
      for (let start = 0; start < file.size; start += partBytes) {
        const partNumber = String(parts.length + 1);
        const onProgress = (/** @type {number} */ sent) => options.onProgress?.(start + sent);
        const part = await s3.request("PUT", target, { uploadId, partNumber }, { ...options, onProgress, body: file.slice(start, start + partBytes) });
        parts.push(s3.xml("Part", [s3.xml("PartNumber", partNumber), s3.xml("ETag", part.getResponseHeader("X-Star-ETag") ?? "")]));
      }
      return await s3.request("POST", target, { uploadId }, { headers, timeoutMs: 0, body: s3.xml("CompleteMultipartUpload", parts) });
    } catch (error) {
      await s3.request("DELETE", target, { uploadId }).catch(() => {});
      throw error;
    }
  };

  /** @type {(path: string, info: Info) => Promise<unknown>} */
  remove = (path, { version }) => s3.request("DELETE", this.target(path), {}, { headers: { "If-Match": version } });

  /** Returns a URL that works once. @type {(path: string, version?: string) => Promise<string>} */
  ticket = async (path, version) => (await call("POST", "downloads", s3.parameters(this.target(path, version)))).url;

  /** Says what can be undone after a delete or a replacement. */
  consequence = async () => {
    if (this.versioning === null) return "Your key cannot see whether this bucket keeps versions, so this may be permanent.";
    if (this.versioning === "") return `This bucket keeps no versions. ${PERMANENT}`;
    if (this.versioning === "Suspended") {
      return "Versioning is suspended. This destroys an object's version for good if that was written without versioning. Other versions are kept.";
    }
    const kept = "This bucket keeps all versions, so you can undo this by restoring one.";
    const rules = await s3.readXml({ bucket: this.name }, "lifecycle").catch(() => null);
    const expires = (/** @type {Element} */ rule) => s3.text(rule, "Status") === "Enabled" && s3.text(rule, "NoncurrentVersionExpiration");
    return s3.all(rules, "Rule").some(expires) ? `${kept} A lifecycle rule may delete old versions later.` : kept;
  };
}

/** Finds the place of a key or a prefix, with the bucket's current versioning. @type {(path: string) => Promise<Native | Bucket>} */
export async function placeOf(path) {
  const name = path.match(/^([a-z0-9][a-z0-9.-]{0,62})\//)?.[1];
  if (!name) return new Native();
  try {
    return new Bucket(name, s3.text(await s3.readXml({ bucket: name }, "versioning"), "Status"));
  } catch (error) {
    if (s3.hasCode(error, "NoSuchBucket", "InvalidBucketName")) return new Native();
    if (s3.hasCode(error, "AccessDenied")) return new Bucket(name, null);
    throw error;
  }
}

/** @param {string} prefix */
export const folderLink = (prefix) => `#objects?${new URLSearchParams({ prefix })}`;

/** @type {(key: string, version?: string) => string} */
export const objectLink = (key, version) => `#object?${new URLSearchParams({ key, ...(version && { version }) })}`;

/** @param {string} name */
export const settingsLink = (name) => `#bucket?${new URLSearchParams({ name })}`;

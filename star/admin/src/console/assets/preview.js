// Previews of images and text. An object's bytes never get a URL or become a document: they are pixels on a canvas, or a text node.

import { html } from "./dom.js";
import { bytes } from "./format.js";
import { note } from "./forms.js";

const IMAGE_BYTES_MAX = 16 << 20;
const TEXT_BYTES_MAX = 64 << 10;
const CANVAS_PIXELS_MAX = 1600;

/** SVG is shown as text. @type {(key: string, type: string) => boolean} */
const isImage = (key, type) => /^image\/(?!svg)/i.test(type) || /\.(avif|bmp|gif|jpe?g|png|webp)$/i.test(key);

/** Returns the first bytes of a download, and cancels the rest. @type {(url: string, limit: number) => Promise<Blob>} */
async function readStart(url, limit) {
  const response = await fetch(url);
  if (!response.ok || !response.body) throw new Error(await response.text());
  const reader = response.body.getReader();
  const pieces = [];
  for (let size = 0; size < limit; ) {
    const { value } = await reader.read();
    if (!value) break;
    pieces.push(value);
    size += value.length;
  }
  await reader.cancel();
  return new Blob(pieces).slice(0, limit);
}

/** @param {ImageBitmap} image */
function draw(image) {
  const scale = Math.min(1, CANVAS_PIXELS_MAX / Math.max(image.width, image.height));
  const [width, height] = [image.width, image.height].map((pixels) => Math.ceil(pixels * scale));
  const canvas = html("canvas", { width, height, role: "img", "aria-label": `Preview, ${image.width} by ${image.height} pixels` });
  canvas.getContext("2d")?.drawImage(image, 0, 0, width, height);
  image.close();
  return canvas;
}

/** Returns null for binary data. The start of a longer text may end inside a character. @type {(start: Blob, isPartial: boolean) => Promise<string | null>} */
async function decode(start, isPartial) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true }).decode(await start.arrayBuffer(), { stream: isPartial });
    return text.includes("\0") ? null : text;
  } catch {
    return null;
  }
}

/** @type {(key: string, type: string, size: number, ticket: () => Promise<string>) => Promise<HTMLElement>} */
export async function preview(key, type, size, ticket) {
  if (size === 0) return note("The object is empty.");
  const hasImage = isImage(key, type);
  if (hasImage && size > IMAGE_BYTES_MAX) return note(`Images above ${bytes(IMAGE_BYTES_MAX)} have no preview.`);
  const content = await readStart(await ticket(), hasImage ? IMAGE_BYTES_MAX : TEXT_BYTES_MAX);
  const image = hasImage && (await createImageBitmap(content).catch(() => null));
  if (image) return draw(image);
  const isPartial = size > TEXT_BYTES_MAX;
  const text = await decode(content.slice(0, TEXT_BYTES_MAX), isPartial);
  return text === null ? note("Only images and text have a preview.") : html("pre", { tabindex: 0 }, text, isPartial && "…");
}

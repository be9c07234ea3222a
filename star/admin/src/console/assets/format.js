// Formats numbers, times and names.

/** @param {number} value */
const short = (value) => String(Number(value.toPrecision(value < 1000 ? 3 : 4)));

/** @param {number} value */
export const count = (value) => value.toLocaleString("en");

/** @param {number} value */
export const objects = (value) => `${count(value)} ${value === 1 ? "object" : "objects"}`;

/** @param {number} value */
export const files = (value) => `${count(value)} ${value === 1 ? "file" : "files"}`;

/** @param {number} value */
export const rate = (value) => value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });

/** @param {number} value */
export function bytes(value) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${short(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds >= 1) return `${short(seconds)} s`;
  return seconds >= 1e-3 ? `${short(seconds * 1e3)} ms` : `${short(seconds * 1e6)} µs`;
}

/** @param {number | null} unixMs */
export const time = (unixMs) => (unixMs ? new Date(unixMs).toLocaleString([], { dateStyle: "medium", timeStyle: "short" }) : "");

/** @param {number} unixMs */
export const exactTime = (unixMs) => new Date(unixMs).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" });

/** Formats a time for a `datetime-local` field. @param {number} unixMs */
export const localTime = (unixMs) => new Date(unixMs - new Date(unixMs).getTimezoneOffset() * 60_000).toISOString().slice(0, 16);

/** @param {number} unixMs */
export function age(unixMs) {
  const minutes = Math.floor((Date.now() - unixMs) / 60_000);
  if (minutes < 1) return "just now";
  return minutes < 120 ? `${minutes} min ago` : `${count(Math.floor(minutes / 60))} h ago`;
}

/** Escapes the characters that are invisible or reorder text, so that one name cannot pass for another. @param {string} text */
export const printable = (text) =>
  text.replace(/[\p{Cc}\p{Bidi_Control}\u200b\ufeff]|^ | $/gu, (character) => `\\u{${character.charCodeAt(0).toString(16)}}`);

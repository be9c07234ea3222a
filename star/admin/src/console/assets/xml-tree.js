// XML as a tree that can be edited. The browser cannot parse a user's text under trusted types, and rejects the control characters that S3 allows.

import { xml } from "./s3.js";

/** An element has either text or children. @typedef {{name: string, text: string, children: Tree[]}} Tree */

const TOKEN = /<!--.*?-->|<\?.*?\?>|<!\[CDATA\[(?<literal>.*?)\]\]>|<(?<end>\/)?(?:[^\s<>:]+:)?(?<name>\w+)(?:\s(?:"[^"]*"|'[^']*'|[^<>"'])*?)?(?<empty>\/)?>|(?<text>[^<]+)/gs;
/** @type {Record<string, string>} */
const ENTITIES = { lt: "<", gt: ">", amp: "&", quot: '"', apos: "'" };

/** @param {string} text */
const unescaped = (text) =>
  text.replace(/&(?:#(x[\da-fA-F]+|\d+)|(lt|gt|amp|quot|apos));/g, (_, code, name) => (code ? String.fromCodePoint(Number(`0${code}`)) : ENTITIES[name]));

/** @type {(name: string, children?: Tree[]) => Tree} */
export const element = (name, children = []) => ({ name, text: "", children });

/** Returns a document's root. It validates nothing, because the gateway does. @param {string} source */
export function parse(source) {
  const top = element("");
  const open = [top];
  for (const { groups: { literal, end, name, empty, text } = {} } of source.matchAll(TOKEN)) {
    const current = open.at(-1) ?? top;
    if (end) open.pop();
    else if (name) {
      const child = element(name);
      current.children.push(child);
      if (!empty) open.push(child);
    } else current.text += literal ?? unescaped(text ?? "");
  }
  return top.children[0] ?? top;
}

/** Returns the descendants with this name. @type {(tree: Tree, name: string) => Tree[]} */
export const all = (tree, name) => tree.children.flatMap((child) => (child.name === name ? [child] : all(child, name)));

/** Returns the text of the first descendant with this name, or "". @type {(tree: Tree, name: string) => string} */
export const text = (tree, name) => all(tree, name)[0]?.text ?? "";

/** Returns the child with this name, which it adds if necessary. @type {(parent: Tree, name: string) => Tree} */
export function ensureChild(parent, name) {
  const found = parent.children.find((child) => child.name === name);
  const child = found ?? element(name);
  if (!found) parent.children.push(child);
  return child;
}

/** Sets the text at a path. An empty text removes the element, and the ancestors that become empty. @type {(parent: Tree, path: string[], text: string) => void} */
export function set(parent, [name, ...rest], text) {
  const child = ensureChild(parent, name);
  if (rest.length) set(child, rest, text);
  else child.text = text;
  if (!text && !child.children.length) parent.children.splice(parent.children.indexOf(child), 1);
}

/** @type {(tree: Tree, indent?: string) => string} */
export function indented({ name, text, children }, indent = "") {
  const lines = children.map((child) => `\n${indented(child, `${indent}  `)}`);
  return indent + xml(name, lines.length ? [...lines, `\n${indent}`] : text);
}

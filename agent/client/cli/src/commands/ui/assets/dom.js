// Describes elements as plain values, and changes the document only where it differs from them.
//
// Invariant: every string reaches the document through `printable`, as a text node or as the value
// of an attribute. Nothing is parsed as markup.

import { printable } from "./format.js";

/**
 * Attributes, and also `key` (the identity among siblings), `on…` (listeners) and `--…` (custom
 * CSS properties). False, null and undefined leave an attribute out.
 * @typedef {Record<string, string | number | boolean | null | undefined | ((event: never) => unknown)>} Props
 */
/** @typedef {{selector: string, props: Props, children: Content[]}} Tag */
/** @typedef {{key: string, inputs: unknown[], build: () => Tag}} Memo */
/** @typedef {Tag | Memo | string | false | null | undefined | Contents} Content */
/** @typedef {Content[]} Contents */
/**
 * What is in the document now.
 * @typedef {object} Mounted
 * @property {HTMLElement | SVGElement | Text} node
 * @property {string} selector Empty for text.
 * @property {string} text
 * @property {Props} props
 * @property {unknown[]} inputs
 * @property {Map<string, Mounted>} children In document order.
 */

const SVG_TAGS = new Set(["svg", "path"]);

/**
 * Describes an element.
 * @param {string} selector A tag and its classes, such as `p.note`.
 * @param {Props} props
 * @param {...Content} children
 * @returns {Tag}
 */
export function h(selector, props = {}, ...children) {
  return { selector, props, children };
}

/**
 * Describes an element that is built again only when one of `inputs` has changed.
 * @param {string} key
 * @param {unknown[]} inputs
 * @param {() => Tag} build
 * @returns {Memo}
 */
export function memo(key, inputs, build) {
  return { key, inputs, build };
}

/**
 * Returns a function that makes its argument the content of `element`.
 * @param {HTMLElement} element
 * @returns {(content: Content) => void}
 */
export function mount(element) {
  const root = mounted(element, element.localName);
  return (content) => patchChildren(root, [content]);
}

/**
 * @param {Mounted["node"]} node
 * @param {string} selector
 * @returns {Mounted}
 */
function mounted(node, selector) {
  return { node, selector, text: "", props: {}, inputs: [], children: new Map() };
}

/** @param {string} selector */
function create(selector) {
  const [tag = "div", ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length > 0) element.classList.add(...classes);
  return mounted(element, selector);
}

/**
 * @param {Mounted | undefined} old
 * @param {Tag | Memo | string} wanted
 * @returns {Mounted}
 */
function patch(old, wanted) {
  if (typeof wanted === "string") {
    const text = old?.selector === "" ? old : mounted(document.createTextNode(""), "");
    if (text.text !== wanted) text.node.textContent = printable(wanted);
    text.text = wanted;
    return text;
  }
  if ("build" in wanted) {
    if (old && wanted.inputs.every((input, at) => input === old.inputs[at])) return old;
    return Object.assign(patch(old, wanted.build()), { inputs: wanted.inputs });
  }
  const element = old?.selector === wanted.selector ? old : create(wanted.selector);
  patchProps(element, wanted.props);
  patchChildren(element, wanted.children);
  return element;
}

/**
 * @param {Mounted} element
 * @param {Props} props
 */
function patchProps(element, props) {
  const { node } = element;
  if (node instanceof Text) return;
  for (const name of Object.keys({ ...element.props, ...props })) {
    const value = props[name] ?? false;
    if (name === "key" || value === (element.props[name] ?? false)) continue;
    if (name.startsWith("on")) Reflect.set(node, name, value || null);
    else if (name.startsWith("--")) node.style.setProperty(name, String(value));
    else if (value === false) node.removeAttribute(name);
    else node.setAttribute(name, printable(String(value)));
  }
  element.props = props;
}

/**
 * @param {Mounted} parent
 * @param {Content[]} contents
 */
function patchChildren(parent, contents) {
  const before = parent.children;
  /** @type {Map<string, Mounted>} */
  const after = new Map();
  /** @type {(content: Content, position: string) => void} */
  const add = (content, position) => {
    if (!content) return;
    if (Array.isArray(content)) return content.forEach((one, at) => add(one, `${position}.${at}`));
    const given = typeof content === "string" ? null : "build" in content ? content.key : content.props["key"];
    const key = given && !after.has(`=${given}`) ? `=${given}` : position;
    after.set(key, patch(before.get(key), content));
  };
  add(contents, "");
  /** @type {Map<Node, number>} */
  const ranks = new Map();
  for (const [key, child] of before) {
    if (after.get(key) === child) ranks.set(child.node, ranks.size);
    else child.node.remove();
  }
  parent.children = after;
  arrange(parent.node, Array.from(after.values(), (child) => child.node), ranks);
}

/**
 * Puts `nodes` in order with the fewest moves. The one with the focus stays: a move would blur it.
 * @param {Node} parent
 * @param {Node[]} nodes
 * @param {Map<Node, number>} ranks The present order of those that are already in `parent`.
 */
function arrange(parent, nodes, ranks) {
  if (nodes.every((node, at) => ranks.get(node) === at)) return;
  let kept = nodes.flatMap((node) => ranks.get(node) ?? []);
  const focused = nodes.find((node) => node.contains(document.activeElement));
  const pivot = focused && ranks.get(focused);
  if (pivot !== undefined) {
    const place = kept.indexOf(pivot);
    kept = kept.filter((rank, at) => Math.sign(rank - pivot) === Math.sign(at - place));
  }
  const staying = longestRise(kept);
  /** @type {Node | null} */
  let next = null;
  for (const node of nodes.toReversed()) {
    if (!staying.has(ranks.get(node) ?? -1)) parent.insertBefore(node, next);
    next = node;
  }
}

/**
 * Returns the longest increasing subsequence.
 * @param {number[]} values
 */
function longestRise(values) {
  /** @typedef {{value: number, previous: Link | undefined}} Link */
  /** @type {Link[]} The lowest end of a subsequence of each length. */
  const ends = [];
  for (const value of values) {
    // The order seldom changes much, so this search from the end is short.
    const at = ends.findLastIndex((end) => end.value < value);
    ends[at + 1] = { value, previous: ends[at] };
  }
  /** @type {Set<number>} */
  const rise = new Set();
  for (let link = ends.at(-1); link; link = link.previous) rise.add(link.value);
  return rise;
}

// @ts-check
/** A small virtual DOM: `h` describes elements, and `render` updates the page. A text never becomes markup. */

/** @typedef {{tag: string, props: Record<string, any>, children: any[]}} VirtualNode */

/** `h("a", { href: "/", onclick: f }, "text")`. Properties with a meaning of their own:
 * `key`: the element stays the same one wherever it stands.
 * `style`: an object, because the Content Security Policy refuses the attribute.
 * `keepChildren`: `render` leaves its children alone, because other code, such as xterm.js, makes them.
 * `mounted`: called once, with the element in its place.
 * @param {string} tag @param {Record<string, any> | null} props @param {...any} children @returns {VirtualNode} */
export const h = (tag, props, ...children) => ({ tag, props: props ?? {}, children });

const SVG = "http://www.w3.org/2000/svg", SVG_TAGS = new Set(["svg", "path"]);
const SPECIAL_PROPS = new Set(["key", "keepChildren", "mounted", "value", "checked", "indeterminate"]);
/** The properties that an element was given last. @type {WeakMap<Node, Record<string, any>>} */
const lastProps = new WeakMap();

/** Make the children of `parent` what is wanted. Only differences are touched, so focus, selection and scroll stay.
 * @param {Element} parent @param {...any} wanted */
export function render(parent, ...wanted) {
  // What is left out keeps its place as an empty text, so that its siblings do not shift when it appears.
  const list = wanted.flat(9).map((item) => item === false ? "" : item ?? "");
  const keyed = pruneKeyedChildren(parent, new Set(list.map((item) => item.props?.key)));
  // This list is live: each removal and insertion below shifts it.
  const children = parent.childNodes;
  list.forEach((item, index) => {
    const key = item.props?.key, kept = keyed.get(key);
    keyed.delete(key);
    // Moving a kept element would lose its focus and scroll, so the nodes without a key before it are removed instead.
    while (kept && !hasKey(children[index])) children[index].remove();
    const matchesByPosition = key === undefined && !hasKey(children[index]);
    const old = matchesByPosition ? children[index] : kept;
    const node = typeof item === "object" ? updateElement(item, old) : updateText(String(item), old);
    if (old !== node) old?.remove();
    if (children[index] !== node) parent.insertBefore(node, children[index] ?? null);
    if (old !== node) item.props?.mounted?.(node);
  });
  while (children.length > list.length) parent.lastChild?.remove();
}

/** Remove the children whose keys are no longer wanted, and return the other keyed ones by key.
 * @param {Element} parent @param {Set<any>} wantedKeys */
function pruneKeyedChildren(parent, wantedKeys) {
  const kept = new Map();
  for (const child of [...parent.children].filter(hasKey)) {
    const key = lastProps.get(child)?.key;
    if (wantedKeys.has(key)) kept.set(key, child);
    else child.remove();
  }
  return kept;
}

/** @param {Node} node */
const hasKey = (node) => lastProps.get(node)?.key !== undefined;

/** @param {string} value @param {ChildNode | undefined} old */
function updateText(value, old) {
  if (old?.nodeType !== Node.TEXT_NODE) return document.createTextNode(value);
  if (old.nodeValue !== value) old.nodeValue = value;
  return old;
}

/** @param {VirtualNode} wanted @param {any} old */
function updateElement({ tag, props, children }, old) {
  const node = old?.localName === tag
    ? old
    : SVG_TAGS.has(tag)
    ? document.createElementNS(SVG, tag)
    : document.createElement(tag);
  const before = lastProps.get(node) ?? {};
  for (const name of new Set([...Object.keys(before), ...Object.keys(props)])) {
    const value = props[name];
    if (SPECIAL_PROPS.has(name) || value === before[name]) continue;
    if (name.startsWith("on")) node[name] = value ?? null;
    else if (name === "style") Object.assign(node.style, value);
    else if (value === undefined || value === null || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? "" : value);
  }
  lastProps.set(node, props);
  if (!props.keepChildren) render(node, children);
  // These are set after the children, because a `select` takes a value only once it has that option.
  for (const name of ["value", "checked", "indeterminate"]) {
    if (name in props && node[name] !== props[name]) node[name] = props[name];
  }
  return node;
}

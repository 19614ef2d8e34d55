// Builds elements, and updates the document in place. Text is never parsed as markup.

/** Returns an element: `h("p.quiet", { title: "a" }, "text")`. Attributes are optional; empty values are skipped. */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split(".");
  const element = ["svg", "path", "rect"].includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length > 0) element.classList.add(...classes);
  const attributes = rest[0]?.constructor === Object ? rest.shift() : {};
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...present(rest));
  return element;
}

export const byId = (id) => document.getElementById(id);

/**
 * Makes the children of `parent` equal to `children`, changing as little as possible, so that focus, selected text and
 * open details survive an update. Items of a list that may change should have a `data-key`.
 */
export function patch(parent, ...children) {
  const unused = [...parent.childNodes];
  const kept = present(children).map((child) => {
    const wanted = child instanceof Node ? child : new Text(child);
    const index = unused.findIndex((old) => old.nodeName === wanted.nodeName && keyOf(old) === keyOf(wanted));
    return index < 0 ? wanted : update(unused.splice(index, 1)[0], wanted);
  });
  unused.forEach((node) => node.remove());
  kept.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

function update(old, wanted) {
  if (old.isEqualNode(wanted)) return old;
  if (old instanceof Text) {
    old.data = wanted.data;
    return old;
  }
  // `open` belongs to the reader.
  for (const name of old.getAttributeNames()) {
    if (name !== "open" && !wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patch(old, [...wanted.childNodes]);
  return old;
}

const keyOf = (node) => node.dataset?.key;

const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

// Pages describe their content with `h`, and `patch` makes the document match the description.
//
// A string only ever becomes a text node or an attribute value, so nothing needs escaping. `patch` keeps every element
// whose tag and position are unchanged, so a refresh preserves focus, scroll positions and what the user has typed.

const SVG = "http://www.w3.org/2000/svg";

class Description {
  constructor(tag, attributes, children) {
    Object.assign(this, { tag, attributes, children });
  }
}

const isAbsent = (value) => value === null || value === undefined || value === false;

/** The description from which each element was last updated. */
const applied = new WeakMap();

/**
 * Describes an element. `selector` is a tag with optional classes, such as "td.number". A plain object before the
 * children holds attributes and event handlers. A changed `data-key` attribute replaces the element.
 */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  const allClasses = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return new Description(tag, { ...attributes, class: allClasses }, children.flat(Infinity));
}

/** Updates the children of `parent`. An absent child is an empty text node, so its siblings keep their positions. */
export function patch(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    const node = child instanceof Description ? patchElement(parent, old, child) : patchText(old, child);
    if (!old) parent.append(node);
    else if (node !== old) old.replaceWith(node);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function patchText(old, value) {
  const node = old instanceof Text ? old : new Text();
  const text = isAbsent(value) ? "" : String(value);
  if (node.data !== text) node.data = text;
  return node;
}

function patchElement(parent, old, description) {
  const { tag, attributes, children } = description;
  const previous = applied.get(old);
  const isReusable = previous?.tag === tag && previous.attributes["data-key"] === attributes["data-key"];
  const element = isReusable ? old : document.createElementNS(tag === "svg" ? SVG : parent.namespaceURI, tag);
  const before = isReusable ? previous.attributes : {};
  for (const name of Object.keys({ ...before, ...attributes })) {
    if (attributes[name] !== before[name]) setAttribute(element, name, attributes[name]);
  }
  applied.set(element, description);
  patch(element, children);
  return element;
}

function setAttribute(element, name, value) {
  if (name.startsWith("on")) element[name] = value;
  else if (isAbsent(value)) element.removeAttribute(name);
  else element.setAttribute(name, value === true ? "" : value);
}

/** Makes main.js render the current page again, without loading data. */
export function requestRender() {
  dispatchEvent(new Event("render"));
}

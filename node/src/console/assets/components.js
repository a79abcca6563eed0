// The elements that several pages share.

import { h } from "./dom.js";
import { duration, sentence } from "./format.js";

const SYMBOLS = { ok: "✓", warning: "!", critical: "✕", neutral: "–", active: "›" };

/** Shows a state by a symbol and a word, and not only by colour. */
export function state(level, text) {
  return h("span.state", { class: level }, h("span.symbol", { "aria-hidden": "true" }, SYMBOLS[level]), text);
}

export const card = (title, ...content) => h("section.card", h("h2", title), content);
export const code = (text) => h("code", text);
export const hint = (...content) => h("p.hint", content);

export function notice(title, ...details) {
  return h(
    "div.notice",
    state("warning", title),
    details.map((detail) => h("p", sentence(detail))),
  );
}

/** Shows pairs of a label and a value. */
export function figures(pairs) {
  return h(
    "dl.figures",
    pairs.map(([label, value]) => h("div", h("dt", label), h("dd", value))),
  );
}

/** Shows `rows`, or the text `empty`. A column is its heading, a function from a row to a cell, and a class. */
export function table(label, rows, empty, columns) {
  if (rows.length === 0) return h("p.empty", empty);
  const headings = columns.map(([heading, , style]) => h("th", { scope: "col", class: style }, heading));
  const cells = (row) =>
    columns.map(([heading, cell, style]) => h("td", { class: style, "data-label": heading }, cell(row) ?? "–"));
  const content = h(
    "table",
    h("thead", h("tr", headings)),
    h(
      "tbody",
      rows.map((row) => h("tr", cells(row))),
    ),
  );
  // The arrow keys can scroll a wide table only if it can have the focus.
  return h("div.scroll", { role: "region", "aria-label": label, tabindex: 0 }, content);
}

export const tableCard = (title, ...rest) => card(title, table(title, ...rest));

/** Says how old a cached response is if the node could not read its data again. */
export function staleNotice({ data, age_ms, error }, subject = "data") {
  const title = data ? `Showing the last known ${subject}, from ${duration(age_ms)} ago` : `No ${subject} yet`;
  return error && notice(title, error);
}

export const lastKnown = (response, render) => [staleNotice(response), response.data && render(response.data)];

/** Names the nodes and gateways that a cluster-wide list does not cover. */
export function missingNotice(missing) {
  return missing.length > 0 && notice("Some nodes did not respond, so this page is incomplete", ...missing);
}

export function href(page, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return query ? `#/${page}?${query}` : `#/${page}`;
}

export const rangeLink = (range) => range && h("a", { href: href("ranges", { range }) }, `r${range}`);

/** Returns a form whose fields become the parameters in the address of `page`. */
export function filters(page, ...controls) {
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = href(page, Object.fromEntries(new FormData(event.target)));
  };
  return h("form.filters", { onsubmit }, controls);
}

const submitForm = (event) => event.target.form.requestSubmit();

export function input(label, attributes) {
  return h("label", h("span", label), h("input", { autocapitalize: "none", spellcheck: "false", ...attributes }));
}

/** Returns a menu that submits its form. `choices` are pairs of a value and a text. */
export function select(label, name, chosen, choices) {
  const options = choices.map(([value, text]) => h("option", { value, selected: String(value) === chosen }, text));
  return h("label", h("span", label), h("select", { name, onchange: submitForm }, options));
}

import { get } from "../api.js";
import { card, code, filters, href, input, notice, rangeLink, select, state, table } from "../components.js";
import { h } from "../dom.js";
import { bytes, counted, number } from "../format.js";

export const title = "Ranges";

export const load = (parameters) => get("ranges", parameters);

export function render({ data, error }, parameters, { nodes }) {
  const { prefix, range, node, problems } = parameters;
  return [
    error && notice("Showing only the ranges with a replica on this node, as it sees them now", error),
    filters(
      "ranges",
      input("Key prefix", { name: "prefix", value: prefix, placeholder: "orders/ or /sql/db.public.table" }),
      input("Range id", { name: "range", value: range, type: "number", min: 1 }),
      select("Replica on", "node", node, [["", "Any node"], ...nodes.map(({ node: id }) => [id, `Node ${id}`])]),
      select("State", "problems", problems, [
        ["", "Any state"],
        ["on", "Needs attention"],
      ]),
      h("button.primary", "Filter"),
    ),
    data &&
      card(counted(data.matching, "range"), rangeTable(data.ranges, "No range matches."), pager(data, parameters)),
  ];
}

export function rangeTable(ranges, empty) {
  const hasReadLeases = ranges.some((row) => row.read_leases.length > 0);
  return table("Ranges", ranges, empty, [
    ["Range", (row) => rangeLink(row.range)],
    ["State", rangeState],
    ["Start key", (row) => [code(row.start), splitNote(row)], "key"],
    ["End key", (row) => code(row.end), "key"],
    ["Nodes", (row) => row.replicas.toSorted((a, b) => parseInt(a) - parseInt(b)).join(", ")],
    ["Leader", (row) => row.leader, "number"],
    ...(hasReadLeases ? [["Read leases", (row) => row.read_leases.join(", ")]] : []),
    ["Size", (row) => bytes(row.bytes), "number"],
    ["Requests/s", (row) => number(row.requests_per_second), "number"],
  ]);
}

/** Says why the range is not merged into its left neighbour, if a split is the reason. */
function splitNote({ split_expires: expires }) {
  if (expires === "never") return h("p.muted", "Manual split");
  return expires && Date.parse(expires) > Date.now() ? h("p.muted", `Split kept until ${expires}`) : null;
}

function rangeState({ problems }) {
  if (problems.includes("unavailable")) return state("critical", "unavailable");
  return problems.length > 0 ? state("warning", problems.join(", ")) : state("ok", "healthy");
}

function pager({ matching, page_size, ranges }, parameters) {
  const start = Number(parameters.offset ?? 0);
  const end = start + ranges.length;
  if (start === 0 && end === matching) return null;
  const link = (text, offset) => h("a", { href: href("ranges", { ...parameters, offset }) }, text);
  return h(
    "nav.pager",
    { "aria-label": "Pages of ranges" },
    h("span.muted", end > start && `${number(start + 1)}–${number(end)} of ${number(matching)}`),
    start > 0 && link("Previous", Math.max(0, start - page_size)),
    end < matching && link("Next", end),
  );
}

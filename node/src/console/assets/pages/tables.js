import { get } from "../api.js";
import { filters, hint, href, input, notice, state, tableCard } from "../components.js";
import { h } from "../dom.js";
import { bytes, number, shortLocality } from "../format.js";

export const title = "Tables and keyspaces";

export const load = (parameters) => get("tables", parameters);

export function render({ data, error }, { name }, { nodes }) {
  const columns = [
    ["Name", (row) => h("a", { href: href("ranges", { prefix: row.prefix }) }, row.name), "key"],
    ["State", rangesState],
    ["Size", size, "number"],
    ["Ranges", (row) => number(row.ranges), "number"],
    ["Replicas in", (row) => regions(row.nodes, nodes)],
    ["Leaders in", (row) => regions(row.leaders, nodes)],
  ];
  const isCut = data && data.table_count > data.tables.length;
  return [
    error && notice("Counting only the ranges with a replica on this node, as it sees them now", error),
    filters("tables", input("Name contains", { name: "name", value: name }), h("button.primary", "Filter")),
    data && [
      tableCard("SQL tables", data.tables, "There is no such table.", columns),
      isCut && hint(`Showing the largest ${data.tables.length} of ${number(data.table_count)} tables.`),
      tableCard("Keyspaces", data.keyspaces, "There is no such keyspace.", columns),
      hint("A size is that of one replica, with indexes and old versions. Small tables share ranges, so theirs is a bound."),
    ],
  ];
}

function size({ own_bytes: own, shared_bytes: shared }) {
  if (shared === 0) return bytes(own);
  return own === 0 ? `up to ${bytes(shared)}` : `${bytes(own)} to ${bytes(own + shared)}`;
}

function rangesState({ ranges, ranges_with_problems: problems }) {
  if (problems > 0) return state("warning", `${number(problems)} of ${number(ranges)} need attention`);
  return ranges > 0 ? state("ok", "healthy") : state("neutral", "unknown");
}

/** Names the regions of the nodes `ids`. Without localities, it names the nodes. */
function regions(ids, nodes) {
  const all = nodes.map(({ region }) => region);
  const place = ({ node, region }) => (region ? shortLocality(region, all) : `node ${node}`);
  return [...new Set(nodes.filter(({ node }) => ids.includes(node)).map(place))].sort().join(", ") || null;
}

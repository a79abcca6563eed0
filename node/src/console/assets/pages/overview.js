import { get } from "../api.js";
import { card, figures, hint, href, staleNotice, state, tableCard } from "../components.js";
import { h } from "../dom.js";
import { bytes, counted, duration, lastTier, number } from "../format.js";
import { latencyChart, throughputChart } from "./charts.js";
import { rangeTable } from "./ranges.js";

export const title = "Overview";

const ATTENTION_ROWS = 5;

export const load = () => Promise.all([get("placement"), get("ranges", { problems: 1 }), get("charts")]);

export function render([placement, problems, history], _, { nodes }) {
  const reports = new Map(placement.data?.nodes.map((report) => [report.node, report]));
  const regions = groups(nodes, "region").map(([name, members]) => region(name, members, reports));
  const isUrgent = problems.data?.matching > 0;
  return [
    staleNotice(placement, "placement data"),
    totals(nodes, placement.data, history),
    h("div.regions", regions),
    isUrgent && attention(problems),
    roundTrips(placement.data?.round_trips ?? []),
    h("div.columns", throughputChart(history), latencyChart(history)),
    !isUrgent && attention(problems),
  ];
}

/** Returns pairs of a value of `field` and the nodes that have it. */
function groups(nodes, field) {
  const values = [...new Set(nodes.map((node) => node[field]))].sort();
  return values.map((value) => [value, nodes.filter((node) => node[field] === value)]);
}

function totals(nodes, placement, { now, points, step_seconds }) {
  const latest = points.findLast((point) => point.time >= now - 4 * step_seconds);
  return figures([
    ["Nodes reachable", `${nodes.filter((node) => node.live).length} of ${nodes.length}`],
    ["Ranges", number(placement?.ranges.total)],
    ["Size of all replicas", bytes(placement?.nodes.reduce((sum, node) => sum + node.bytes, 0))],
    ["Requests per second", number(latest && latest.kv.per_second + latest.sql.per_second)],
  ]);
}

function region(name, nodes, reports) {
  const datacenters = groups(nodes, "datacenter").map(([datacenter, members]) =>
    h(
      "section.card.datacenter",
      h("header", h("h3", lastTier(datacenter)), h("span.muted", counted(members.length, "node"))),
      h(
        "ul",
        members.map((node) => nodeEntry(node, reports.get(node.node))),
      ),
    ),
  );
  const heading = h("h2", name ? `Region ${lastTier(name)}` : "Datacenters");
  return h(`section.region.span-${Math.min(datacenters.length, 3)}`, heading, h("div.datacenters", datacenters));
}

/** Shows a row and a column for each region, if there are several. */
function roundTrips(pairs) {
  const regions = [...new Set(pairs.flatMap((pair) => pair.between))].sort();
  const cell = (from, to) => {
    const pair = pairs.find(({ between: [a, b] }) => (a === from && b === to) || (a === to && b === from));
    return pair && duration(pair.round_trip_ms);
  };
  const columns = regions.map((to) => [lastTier(to), (from) => cell(from, to), "number"]);
  const first = ["Region", (from) => lastTier(from), "key"];
  return regions.length > 1 && tableCard("Round trips between regions", regions, "", [first, ...columns]);
}

function nodeEntry(node, report) {
  const link = h("a", { href: href("ranges", { node: node.node }), title: node.locality }, `Node ${node.node}`);
  return h(
    "li",
    h("div.node", link, h("span.muted", node.address), nodeState(node, report)),
    h("p.muted", node.live ? report && usage(report) : `No response for ${duration(node.unreachable_ms)}`),
  );
}

function usage({ leaders, replicas, available_bytes }) {
  return `${counted(leaders, "leader")} · ${counted(replicas, "replica")} · ${bytes(available_bytes)} free`;
}

/** The driver's report may be old, so what this node observes takes precedence. */
function nodeState(node, report) {
  if (!node.live) return state("critical", report?.state === "dead" ? "dead" : "unreachable");
  if (node.membership !== "active") return state("warning", node.membership);
  return !report || report.state === "up" ? state("ok", "up") : state("warning", report.state);
}

function attention({ data, error }) {
  const rows = data?.ranges.slice(0, ATTENTION_ROWS) ?? [];
  const all = h("a", { href: href("ranges", { problems: "on" }) }, `Show all ${number(data?.matching)} ranges`);
  return card(
    "Ranges that need attention",
    error && hint("Without the placement driver, only the ranges with a replica on this node are known."),
    rangeTable(rows, error ? "None known." : "None. Every range is available and follows its policy."),
    data?.matching > rows.length && hint(all),
  );
}

import { get } from "../api.js";
import { card, filters, hint, notice, rangeLink, select, state, tableCard } from "../components.js";
import { h } from "../dom.js";
import { counted, duration, lastTier, number, shortLocality, timeOfDay } from "../format.js";
import { topology } from "../topology.js";

export const title = "What-if";

/** A prediction copies all ranges on the driver's node, so it is repeated less often than other requests. */
const REUSE_SECONDS = 60;

export async function load(parameters, previous) {
  const time = Date.now() / 1000;
  if (previous?.data && time - previous.time < REUSE_SECONDS) return previous;
  const response = await get("whatif", parameters);
  return response.data ? { ...response, time } : { ...previous, ...response };
}

export function render({ data, error, time }, { lose }, { nodes }) {
  const draw = (label, outcome) => card(label, topology(label, outcome, data, nodes));
  const prompt = card("After the failure", h("p.empty", "Choose a failure. The cluster is not changed."));
  return [
    filters("whatif", select("Failure", "lose", lose, failures(nodes))),
    error && notice("Cannot make a prediction now", error),
    data && [
      lose && verdict(data),
      h("div.columns", draw("Now", data.before), lose ? draw("After the failure", data.after) : prompt),
      hint(
        "Squares are nodes, bars are shares of the leaders, and lines are replication traffic. ",
        `Predicted at ${timeOfDay(time)} UTC, for the moment after the elections and before any repair.`,
      ),
      lose && latencies(data),
    ],
  ];
}

function failures(nodes) {
  const localities = (field) => {
    const all = [...new Set(nodes.map((node) => node[field]))].filter(Boolean).sort();
    return all.map((locality) => [locality, `Lose ${field} ${shortLocality(locality, all)}`]);
  };
  const single = nodes.map(({ node, datacenter }) => [`node=${node}`, `Lose node ${node} (${lastTier(datacenter)})`]);
  return [["", "None"], ...localities("region"), ...localities("datacenter"), ...single];
}

function verdict({ ranges, after, write_pause: pause }) {
  const { ranges_unavailable: lost, unavailable_examples: examples, ranges_at_risk } = after;
  if (lost > 0) {
    const summary = state("critical", `${number(lost)} of ${counted(ranges, "range")} would be unavailable`);
    return h(
      "div.card.verdict",
      summary,
      hint(
        "For example:",
        examples.map((range) => [" ", rangeLink(range)]),
      ),
    );
  }
  const risk = `${counted(ranges_at_risk, "range")} would not survive the loss of one more datacenter.`;
  return h(
    "div.card.verdict",
    state("ok", "Every range would stay available"),
    ranges_at_risk > 0 && hint(risk),
    pause &&
      hint(
        `Writes to ${counted(pause.ranges, "range")} would wait once, for up to ${duration(pause.duration_ms)}, `,
        "until the read leases of the lost nodes expire.",
      ),
  );
}

function latencies({ before, after }) {
  const rows = before.clients.map((now, index) => ({ name: now.locality, now, later: after.clients[index] }));
  rows.unshift({ name: "All", now: before.latency, later: after.latency });
  return tableCard("Latency", rows, "", [
    ["Clients", (row) => row.name || "No locality", "key"],
    ["Mean read now", (row) => duration(row.now.read.mean_ms), "number"],
    ["Mean read after", (row) => duration(row.later.read.mean_ms), "number"],
    ["Mean commit now", (row) => duration(row.now.mean_ms), "number"],
    ["Mean commit after", (row) => duration(row.later.mean_ms), "number"],
    ["Worst commit after", (row) => duration(row.later.worst_ms), "number"],
    ["Failing commits after", (row) => `${number(100 * row.later.unavailable_share)} %`, "number"],
  ]);
}

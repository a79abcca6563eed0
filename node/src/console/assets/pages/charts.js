import { get } from "../api.js";
import { chart, linear, logarithmic } from "../chart.js";
import { filters, hint, select } from "../components.js";
import { h } from "../dom.js";
import { byteRate, duration, number, shortLocality } from "../format.js";

export const title = "Charts";

const WINDOWS = [
  [120, "Last 2 minutes"],
  [600, "Last 10 minutes"],
  [3600, "Last hour"],
];

export const load = (parameters) => get("charts", parameters);

export function render(history, { seconds = "600" }) {
  const processes = number(history.points.at(-1)?.processes);
  return [
    filters("charts", select("Period", "seconds", seconds, WINDOWS)),
    h(
      "div.columns",
      [throughputChart, latencyChart, leadersChart, trafficChart].map((draw) => draw(history)),
    ),
    hint(`Nodes and gateways in the latest point: ${processes}. Latencies are estimated from histogram buckets.`),
  ];
}

export function throughputChart(history) {
  const series = [
    ["KV requests", (point) => point.kv.per_second],
    ["SQL statements", (point) => point.sql.per_second],
  ];
  return chart("Throughput", history, { series, format: (rate) => `${number(rate)}/s` });
}

export function latencyChart(history) {
  const series = [
    ["KV p50", (point) => point.kv.p50_ms],
    ["KV p99", (point) => point.kv.p99_ms],
    ["SQL p50", (point) => point.sql.p50_ms],
    ["SQL p99", (point) => point.sql.p99_ms],
  ];
  return chart("Latency", history, {
    series,
    format: duration,
    scale: logarithmic,
    empty: "No requests in this period.",
  });
}

const datacenters = ({ points }, field) => [...new Set(points.flatMap((point) => Object.keys(point[field])))].sort();

function leadersChart(history) {
  const all = datacenters(history, "leaders");
  const series = all.map((name) => [shortLocality(name, all), (point) => point.leaders[name] ?? 0]);
  return chart("Leaders per datacenter", history, { series, format: number, empty: "No node has reported." });
}

function trafficChart(history) {
  const all = datacenters(history, "traffic");
  const link = (from, to) => [
    `${shortLocality(from, all)} → ${shortLocality(to, all)}`,
    (point) => point.traffic[from]?.[to],
  ];
  const series = all.flatMap((from) => all.map((to) => link(from, to)));
  const empty = "No traffic between datacenters in this period.";
  return chart("Bytes between datacenters", history, {
    series,
    format: byteRate,
    scale: (values) => linear(values, 1024),
    empty,
  });
}

import { get } from "../api.js";
import { code, lastKnown, rangeLink, tableCard } from "../components.js";
import { h } from "../dom.js";
import { byteRate, bytes, number } from "../format.js";

export const title = "Hot ranges";

const FINDINGS = {
  size: "Too large; can be split at ",
  load: "Too busy; can be split at ",
  "large-key": "A split would not help: most data is in ",
  "hot-key": "A split would not help: most requests are for ",
  sequential: "A split would not help: access is sequential, now at ",
  "wide-requests": "A split would not help: requests span the range",
};

export const load = () => get("placement");

export const render = (response) => lastKnown(response, hotRanges);

function hotRanges({ hot_ranges: ranges }) {
  const max = Math.max(1, ...ranges.map((row) => row.requests_per_second));
  const rate = (value) => [number(value), h("progress", { max, value, "aria-hidden": "true" })];
  const finding = (row) => row.split && h("p.muted", FINDINGS[row.split] ?? row.split, code(row.key));
  return tableCard("Busiest ranges", ranges, "No range is serving requests.", [
    ["Range", (row) => rangeLink(row.range)],
    ["Requests/s", (row) => rate(row.requests_per_second), "number"],
    ["Start key", (row) => [code(row.start), finding(row)], "key"],
    ["End key", (row) => code(row.end), "key"],
    ["Leader", (row) => row.leader, "number"],
    ["Written", (row) => byteRate(row.written_bytes_per_second), "number"],
    ["Size", (row) => bytes(row.bytes), "number"],
  ]);
}

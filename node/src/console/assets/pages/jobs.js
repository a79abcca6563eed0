import { get } from "../api.js";
import { lastKnown, state, tableCard } from "../components.js";
import { h } from "../dom.js";
import { dateTime, duration } from "../format.js";

export const title = "Jobs";

const LEVELS = { running: "active", succeeded: "ok", failed: "critical", paused: "warning", cancelling: "warning" };

const COLUMNS = [
  ["Job", (job) => job.job],
  ["State", (job) => state(LEVELS[job.state] ?? "neutral", job.state)],
  ["Kind", (job) => job.kind],
  ["Description", (job) => [job.description, h("p.muted", job.error ?? (!job.finished && job.status))], "text"],
  ["Created (UTC)", (job) => dateTime(job.created)],
];

export const load = () => get("jobs");

export const render = (response) => lastKnown(response, jobTables);

export function jobTables(jobs) {
  const unfinished = jobs.filter((job) => !job.finished);
  const finished = jobs.filter((job) => job.finished);
  const progress = ({ percent }) => [
    `${percent} %`,
    h("progress", { max: 100, value: percent, "aria-hidden": "true" }),
  ];
  return [
    tableCard("In progress", unfinished, "No job is in progress.", [
      ...COLUMNS,
      ["Node", (job) => job.node, "number"],
      ["Progress", progress, "number"],
    ]),
    tableCard("Recently finished", finished, "No job has finished recently.", [
      ...COLUMNS,
      ["Duration", (job) => duration(Date.parse(job.finished) - Date.parse(job.created)), "number"],
    ]),
  ];
}

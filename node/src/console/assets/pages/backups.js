import { get } from "../api.js";
import { code, hint, lastKnown, state, tableCard } from "../components.js";
import { h } from "../dom.js";
import { dateTime } from "../format.js";
import { jobTables } from "./jobs.js";

export const title = "Backups";

const KINDS = ["backup", "continuous_backup", "restore", "verify_backup", "demote"];
// The alerts have the same limit.
const LAG_SECONDS_MAX = 60;

export const load = () => get("backups");

export function render({ schedules, standby, jobs }) {
  const backupJobs = (jobs.data ?? []).filter((job) => KINDS.includes(job.kind));
  return [
    standby.data && standbyTable(standby.data),
    lastKnown(schedules, (rows) => scheduleTable(rows, backupJobs)),
    jobs.data && jobTables(backupJobs),
    hint("To list the backups in a location, run ", code("flotilla backup ls URL"), "."),
  ];
}

function lag(seconds) {
  return state(seconds > LAG_SECONDS_MAX ? "critical" : "ok", `${Math.round(seconds)} s`);
}

function standbyTable(standby) {
  return tableCard("Standby", [standby], "", [
    ["State", (row) => (row.state === "promoted" ? state("warning", "promoted, no backup yet") : row.state)],
    ["Follows", (row) => code(row.url), "text"],
    ["Applied up to (UTC)", (row) => dateTime(row.applied)],
    ["Delay", (row) => row.delay],
    ["Lag", (row) => (row.state === "following" ? lag(row.lag_seconds) : "")],
  ]);
}

function scheduleTable(schedules, jobs) {
  return tableCard("Schedules", schedules, "No backup is scheduled. See flotilla backup schedule set.", [
    ["Schedule", (row) => row.schedule],
    ["State", (row) => scheduleState(row, jobs)],
    ["Location", (row) => [code(row.url), h("p.muted", row.key_file ? "Encrypted" : "Not encrypted")], "text"],
    ["Interval", (row) => [row.every, h("p.muted", `full every ${row.full_every}`)]],
    ["Lag", (row) => (row.continuous ? lag(row.lag_seconds) : h("span.muted", "not continuous"))],
    ["Retention", (row) => row.retain],
    ["Last backup (UTC)", (row) => dateTime(row.last_backup)],
    ["Next run (UTC)", (row) => dateTime(row.next_run)],
  ]);
}

function scheduleState({ overdue, last_backup, last_job }, jobs) {
  if (overdue) return state("critical", "overdue");
  if (jobs.find((job) => job.job === last_job)?.state === "failed") return state("warning", "last run failed");
  return last_backup ? state("ok", "up to date") : state("neutral", "no backup yet");
}

import { get } from "../api.js";
import { code, hint, missingNotice, state, tableCard } from "../components.js";
import { h } from "../dom.js";
import { duration, number } from "../format.js";

export const title = "SQL statements";
export const needsAdmin = true;

export const load = () => get("statements");

export function render({ sessions, statements, missing }) {
  return [
    missingNotice(missing),
    tableCard("Busy sessions", sessions, "No session is running a statement or has an open transaction.", [
      ["Latest statement", (row) => code(row.statement), "text"],
      ["State", sessionState],
      ["Age", (row) => duration(row.age_ms), "number"],
      ["User", (row) => [row.user, h("p.muted", row.application)]],
      ["Session", (row) => [row.process, h("p.muted", `pid ${row.pid}`)]],
    ]),
    tableCard("Statements by total time", statements, "No statement has run yet.", [
      ["Statement", (row) => code(row.statement), "text"],
      ["Calls", (row) => number(row.calls), "number"],
      ["Total", (row) => [duration(row.total_ms), h("p.muted", longestWait(row))], "number"],
      ["Mean", (row) => duration(row.total_ms / row.calls), "number"],
      ["Max", (row) => duration(row.max_ms), "number"],
      ["Rows", (row) => number(row.rows), "number"],
      ["Retries", (row) => number(row.retries), "number"],
      ["Errors", (row) => number(row.errors), "number"],
    ]),
    hint("Statements that differ only in their constants count together. Each node and gateway counts from its start."),
  ];
}

function sessionState({ state: text, blocked_by: blockers }) {
  if (blockers.length === 0) return state(text === "active" ? "active" : "warning", text);
  const names = blockers.map((pid) => (pid ? `pid ${pid}` : "a transaction without a session"));
  return [state("neutral", "waiting"), h("p.muted", `for ${names.join(", ")}`)];
}

/** Says on what the statement has spent the largest part of its time, such as "82 % locks". */
function longestWait({ waits_ms: waits, total_ms: total }) {
  const [name, time] = Object.entries(waits).reduce((a, b) => (b[1] > a[1] ? b : a));
  return time > 0 ? `${Math.min(100, Math.round((100 * time) / total))} % ${name}` : null;
}

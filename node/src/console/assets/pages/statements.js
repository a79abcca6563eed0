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
      ["State", (row) => state(row.state === "active" ? "active" : "warning", row.state)],
      ["Age", (row) => duration(row.age_ms), "number"],
      ["User", (row) => row.user],
      ["Session", (row) => [row.process, h("p.muted", `pid ${row.pid}`)]],
    ]),
    tableCard("Statements by total time", statements, "No statement has run yet.", [
      ["Statement", (row) => code(row.statement), "text"],
      ["Calls", (row) => number(row.calls), "number"],
      ["Total", (row) => duration(row.total_ms), "number"],
      ["Mean", (row) => duration(row.total_ms / row.calls), "number"],
      ["Max", (row) => duration(row.max_ms), "number"],
      ["Rows", (row) => number(row.rows), "number"],
      ["Retries", (row) => number(row.retries), "number"],
      ["Errors", (row) => number(row.errors), "number"],
    ]),
    hint("Statements that differ only in their constants count together. Each node and gateway counts from its start."),
  ];
}

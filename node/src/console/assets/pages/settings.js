import { get } from "../api.js";
import { code, hint, lastKnown, tableCard } from "../components.js";
import { h } from "../dom.js";

export const title = "Settings";

export const load = () => get("settings");

export function render(response) {
  return lastKnown(response, (settings) => [
    tableCard("Cluster settings", settings, "", [
      ["Name", (row) => code(row.name)],
      ["Value", (row) => (row.overridden ? [h("b", row.value), h("p.muted", `default: ${row.default}`)] : row.value)],
      ["Allowed", (row) => row.allowed],
      ["Description", (row) => row.description, "text"],
    ]),
    hint("The console is read-only. Change a setting with ", code("flotilla settings set NAME VALUE"), "."),
  ]);
}

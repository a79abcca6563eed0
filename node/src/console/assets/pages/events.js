import { get } from "../api.js";
import { code, filters, hint, input, lastKnown, rangeLink, select, tableCard } from "../components.js";
import { h } from "../dom.js";
import { counted, dateTime } from "../format.js";

export const title = "Events";

export const load = () => get("events");

export const render = (response, parameters) => lastKnown(response, (events) => eventList(events, parameters));

const subjectOf = (event) => event.kind.split(".")[0];

function eventList(events, { subject, text = "" }) {
  const subjects = [...new Set([...events.map(subjectOf), subject])].filter(Boolean).sort();
  const hasText = (event) => `${event.kind} ${event.message}`.toLowerCase().includes(text.toLowerCase());
  const rows = events.filter((event) => (!subject || subjectOf(event) === subject) && hasText(event));
  return [
    filters(
      "events",
      select("Subject", "subject", subject, [["", "Any subject"], ...subjects.map((name) => [name, name])]),
      input("Text", { name: "text", value: text }),
      h("button.primary", "Filter"),
    ),
    hint(`This page covers the latest ${counted(events.length, "event")}. `, code("flotilla events"), " searches all."),
    tableCard(counted(rows.length, "event"), rows, "No recent event matches.", [
      ["Time (UTC)", (row) => dateTime(row.time)],
      ["Kind", (row) => row.kind],
      ["Message", (row) => row.message, "text"],
      ["Range", (row) => rangeLink(row.range)],
      ["User", (row) => row.user],
      ["Node", (row) => row.node, "number"],
    ]),
  ];
}

import { get } from "../api.js";
import { code, figures, lastKnown, rangeLink, staleNotice, tableCard } from "../components.js";
import { h } from "../dom.js";
import { byteRate, bytes, dateTime, duration, number, sentence } from "../format.js";

export const title = "Placement";

const DECISIONS_MAX = 25;

/** Explains the reasons of operators (docs/guides/placement.md). */
const REASONS = {
  "finish-change": "A replica change was interrupted",
  "quorum-at-risk": "One more failure would cost the quorum",
  "unhealthy-replica": "A replica is damaged, quarantined or inconsistent",
  "dead-store": "A replica is on a dead or removed node",
  decommission: "A node is being decommissioned",
  "under-replicated": "Too few replicas",
  policy: "The replicas violate their policy",
  "over-replicated": "Too many replicas",
  "low-disk-space": "A replica's node is running out of disk space",
  "misplaced-leader": "The leader's node is slow, draining or not preferred",
  "read-leases": "The read leases are not where the policy wants them",
  "split-at-policy": "A policy's span starts or ends in the range",
  "split-by-size": "The range is too large",
  "split-by-load": "The range is too busy",
  diversity: "The replicas can cover more failure domains",
  scatter: "A scatter was requested",
  merge: "The range and its neighbour are small and cold",
  "follow-load": "Most requests arrive closer to another voter",
  "leader-balance": "Leaders are unevenly spread",
  succession: "Leaders would be unevenly spread after a failure",
  "replica-balance": "Replicas are unevenly spread",
};

const explain = (reason) => REASONS[reason] ?? reason;

export const load = () => Promise.all([get("placement"), get("events")]);

export function render([placement, events]) {
  return [
    h("div.page", lastKnown(placement, driverStatus)),
    !placement.error && staleNotice(events, "decisions"),
    events.data && decisions(events.data),
  ];
}

function driverStatus(status) {
  return [
    figures([
      ["Placement driver", `Node ${status.driver}`],
      ["State", status.settled ? "Settled" : "Working"],
      ["Running operators", number(status.operators.length)],
      ["Blocked ranges", number(status.blocked.reduce((sum, group) => sum + group.ranges, 0))],
    ]),
    status.unsatisfiable.length > 0 && unsatisfiable(status.unsatisfiable),
    status.blocked.length > 0 && blocked(status.blocked),
    status.operators.length > 0 && operators(status.operators),
    tableCard("Balance", status.datacenters, "No node has reported.", [
      ["Datacenter", (row) => row.datacenter || "No locality", "key"],
      ["Live nodes", (row) => `${row.nodes_live} of ${row.nodes}`, "number"],
      ["Leaders", (row) => number(row.leaders), "number"],
      ["Replicas", (row) => number(row.replicas), "number"],
      ["Size", (row) => bytes(row.bytes), "number"],
      ["Requests/s", (row) => number(row.requests_per_second), "number"],
      ["Sent by leaders", (row) => byteRate(row.outgoing_bytes_per_second), "number"],
    ]),
  ];
}

function unsatisfiable(policies) {
  return tableCard("Policies that cannot be satisfied", policies, "", [
    ["Span", (row) => code(row.span), "key"],
    ["Reason", (row) => sentence(row.reason), "text"],
  ]);
}

function blocked(groups) {
  return tableCard("Blocked work", groups, "", [
    ["Reason", (row) => explain(row.reason), "text"],
    ["Obstacle", (row) => sentence(row.cause), "text"],
    ["Ranges", (row) => number(row.ranges), "number"],
    ["Examples", (row) => row.examples.map((range) => [rangeLink(range), " "])],
  ]);
}

function operators(running) {
  return tableCard("Running operators", running, "", [
    ["Range", (row) => rangeLink(row.range)],
    ["Change", (row) => [sentence(row.description), h("p.muted", row.waiting_for)], "text"],
    ["Reason", (row) => explain(row.reason), "text"],
    ["Age", (row) => duration(row.age_ms), "number"],
  ]);
}

function decisions(events) {
  const rows = events
    .filter((event) => event.kind.startsWith("range."))
    .slice(0, DECISIONS_MAX)
    .map(withReason);
  return tableCard("Recent decisions", rows, "The recent events include no decision.", [
    ["Time (UTC)", (row) => dateTime(row.time)],
    ["Range", (row) => rangeLink(row.range)],
    ["Change", (row) => sentence(row.message), "text"],
    ["Reason", (row) => explain(row.reason), "text"],
  ]);
}

/** Separates the reason, which the driver puts in parentheses, from the rest of an event's message. */
function withReason(event) {
  const reason = Object.keys(REASONS).find((name) => event.message.includes(` (${name})`));
  return reason ? { ...event, reason, message: event.message.replace(` (${reason})`, "") } : event;
}

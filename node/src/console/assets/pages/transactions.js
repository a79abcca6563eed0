import { get } from "../api.js";
import { code, hint, missingNotice, state, tableCard } from "../components.js";
import { h } from "../dom.js";
import { duration, number } from "../format.js";

export const title = "Transactions";
export const needsAdmin = true;

export const load = () => get("transactions");

/** Ids begin with a time and end with a counter, so both ends are needed to tell them apart. */
const shortId = (id) => h("code", { title: id }, `${id.slice(0, 14)}…${id.slice(-4)}`);

const keyLine = (key) => h("p.muted", code(key));

export function render({ open, transactions, missing }) {
  const waits = transactions.flatMap(({ txn, waits_for }) => waits_for.map((wait) => ({ txn, ...wait })));
  const byId = new Map(transactions.map((row) => [row.txn, row]));
  const describe = (id) => (byId.has(id) ? owner(byId.get(id)) : shortId(id));
  return [
    missingNotice(missing),
    tableCard("Lock waits", waits, "No transaction is waiting for a lock.", [
      ["Waiter", (row) => describe(row.txn)],
      ["Holder", (row) => describe(row.holder)],
      ["Key", (row) => code(row.key), "key"],
      ["Waiting for", (row) => duration(row.waiting_ms), "number"],
    ]),
    tableCard("Open transactions", transactions, "No transaction is open.", [
      ["Transaction", (row) => [shortId(row.txn), h("p.muted", `${row.isolation}, ${row.priority} priority`)]],
      ["State", (row) => transactionState(row, waits)],
      ["Age", (row) => duration(row.age_ms), "number"],
      ["Owner", owner],
      ["Locks", (row) => number(row.locks), "number"],
      ["Latest statement and first locked keys", (row) => [code(row.statement), row.keys.map(keyLine)], "text"],
    ]),
    open > transactions.length && hint(`Showing the oldest ${transactions.length} of ${number(open)} transactions.`),
  ];
}

/** Says who runs a transaction, and where. */
function owner({ user, application, pid, job, process }) {
  const name = pid ? `pid ${pid}` : job ? `job ${job}` : user ? "API client" : "internal";
  return [[name, user, application].filter(Boolean).join(", "), h("p.muted", `on ${process}`)];
}

function transactionState({ txn, aborted, waits_for, state: session }, waits) {
  if (aborted) return state("critical", "aborted");
  if (waits_for.length > 0) return state("neutral", "waiting");
  const blocked = new Set(waits.filter((wait) => wait.holder === txn).map((wait) => wait.txn)).size;
  const summary = blocked > 0 ? state("warning", `blocking ${blocked}`) : state("active", "open");
  return [summary, h("p.muted", session)];
}

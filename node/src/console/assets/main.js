// Navigation, the periodic refresh, and the frame around every page.
//
// A page module exports `title`, `load(parameters, previous)`, which returns its data, and
// `render(data, parameters, cluster)`. The parameters are in the address, so every view can be bookmarked.

import { get, post } from "./api.js";
import { code, href, notice, state } from "./components.js";
import { h, patch } from "./dom.js";
import { timeOfDay } from "./format.js";
import * as backups from "./pages/backups.js";
import * as charts from "./pages/charts.js";
import * as events from "./pages/events.js";
import * as hot from "./pages/hot.js";
import * as jobs from "./pages/jobs.js";
import { loginPage } from "./pages/login.js";
import * as overview from "./pages/overview.js";
import * as placement from "./pages/placement.js";
import * as ranges from "./pages/ranges.js";
import * as settings from "./pages/settings.js";
import * as statements from "./pages/statements.js";
import * as tables from "./pages/tables.js";
import * as transactions from "./pages/transactions.js";
import * as whatif from "./pages/whatif.js";

const PAGES = {
  overview,
  charts,
  tables,
  ranges,
  hot,
  placement,
  whatif,
  transactions,
  statements,
  jobs,
  backups,
  events,
  settings,
};
const REFRESH_MS = 5000;

/** What is on the screen: `route`, `cluster`, `data`, the time `updated`, and `clusterError` or `pageError`. */
let view = {};
let isPaused = false;
let timer;
/** Counts the refreshes, so that a slow response cannot overwrite a later one. */
let refreshes = 0;

function currentRoute() {
  const [path, query] = location.hash.slice(2).split("?");
  const name = Object.hasOwn(PAGES, path) ? path : "overview";
  return { hash: location.hash, name, page: PAGES[name], parameters: Object.fromEntries(new URLSearchParams(query)) };
}

const isForbidden = (page, cluster) => page.needsAdmin && !cluster.is_admin;

/** Returns whether the node has rejected the credentials. It responds with 503 if it could not reread the users. */
const needsLogin = (error) => [401, 403, 503].includes(error?.status);

/** Returns the next view. If the node does not respond, that has the old data of the same address. */
async function load(route) {
  const next = { route, cluster: view.cluster };
  if (route.hash === view.route?.hash) Object.assign(next, { data: view.data, updated: view.updated });
  try {
    next.cluster = await get("cluster");
  } catch (clusterError) {
    return needsLogin(clusterError) ? { clusterError } : { ...next, clusterError };
  }
  try {
    const data = isForbidden(route.page, next.cluster) ? null : await route.page.load(route.parameters, next.data);
    return { ...next, data, updated: Date.now() / 1000 };
  } catch (pageError) {
    return { ...next, pageError };
  }
}

async function refresh() {
  clearTimeout(timer);
  const number = ++refreshes;
  const next = await load(currentRoute());
  if (number !== refreshes) return;
  const previous = view;
  view = next;
  if (view.clusterError?.status !== 401) timer = setTimeout(refreshIfWatched, REFRESH_MS);
  render();
  if (previous.route && view.route && previous.route.hash !== view.route.hash) finishNavigation(previous.route);
}

function refreshIfWatched() {
  if (!isPaused && !document.hidden) refresh();
}

function finishNavigation(from) {
  // After "Back", the fields must show the parameters in the address again.
  document.querySelector("form.filters")?.reset();
  if (from.name !== view.route.name) focusContent();
}

function focusContent() {
  document.querySelector("h1").focus();
  scrollTo(0, 0);
}

function togglePause() {
  isPaused = !isPaused;
  render();
  refreshIfWatched();
}

async function logOut() {
  isPaused = false;
  await post("logout").catch(({ status, message }) => {
    // With 401, the token was not valid any more.
    if (status !== 401) alert(`Your session could not be revoked, and lasts for up to an hour. ${message}`);
  });
  await refresh();
}

function render() {
  document.title = `${view.route?.page.title ?? "Log in"} · Flotilla`;
  patch(document.getElementById("console"), [view.route ? frame(view) : loginPage(view.clusterError, refresh)]);
}

function frame({ route, cluster, updated }) {
  const links = Object.entries(PAGES).map(([name, page]) =>
    h("a", { href: href(name), "aria-current": name === route.name && "page" }, page.title),
  );
  const heading = h(
    "header.heading",
    h("h1", { tabindex: -1 }, route.page.title),
    h("span.muted.updated", updated && `${isPaused ? "Paused at" : "Updated"} ${timeOfDay(updated)} UTC`),
    h("button", { onclick: togglePause }, isPaused ? "Resume" : "Pause"),
  );
  return h(
    "div.frame",
    h("button.skip", { onclick: focusContent }, "Skip to content"),
    h(
      "aside",
      h("div.brand", h("img", { src: "assets/icon.svg", alt: "" }), "Flotilla"),
      h("nav", { "aria-label": "Pages" }, links),
      cluster && session(cluster),
    ),
    h("main", heading, healthLine(view), h("div.page", { "data-key": route.name }, content(view))),
  );
}

function session({ cluster, process, version, user, has_token }) {
  return h(
    "div.session",
    h("p", { title: cluster && `Cluster ${cluster}` }, `Served by ${process}, v${version}`),
    h("p", user ? `Logged in as ${user}` : "Security is off"),
    has_token && h("button", { onclick: logOut }, "Log out"),
  );
}

function healthLine({ cluster, clusterError }) {
  const disconnected = clusterError && { level: "warning", title: "Disconnected", detail: clusterError.message };
  const { level, title, detail } = disconnected ?? cluster.health;
  const advice = h(
    "p",
    "Restart or reconnect the missing nodes. If they are permanently lost, use ",
    code("flotilla recover"),
    " as described in ",
    code("docs/guides/recovery.md"),
    ".",
  );
  const summary = [state(level, title), h("span", detail)];
  return h("div.health", { class: level, role: "status" }, summary, level === "critical" && advice);
}

function content({ route: { page, parameters }, cluster, data, pageError }) {
  if (cluster && isForbidden(page, cluster)) {
    return notice("This page needs the role admin", "It shows the keys and statements of other users.");
  }
  return [
    pageError && notice("Cannot load this page", pageError.message),
    data && page.render(data, parameters, cluster),
  ];
}

addEventListener("hashchange", refresh);
addEventListener("render", render);
document.addEventListener("visibilitychange", refreshIfWatched);
refresh();

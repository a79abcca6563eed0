// A line chart. The plot is a stretched SVG and its labels are HTML, so it fits any width without being measured.

import { card } from "./components.js";
import { h, requestRender } from "./dom.js";
import { counted, timeOfDay } from "./format.js";

/** The number of line styles in console.css. A chart shows the series with the highest peaks. */
const SERIES_MAX = 8;
/** A line is interrupted where more than this many points are missing. */
const GAP_POINTS = 2;

/** The time that the user points at, which all charts share, or null for the latest point. */
let cursor = null;

function moveCursor(time) {
  cursor = time;
  requestRender();
}

/** Draws a response of /api/charts. A series is a name and a function from a point to a number or null. */
export function chart(title, history, { series, format, scale = linear, empty }) {
  const { points } = history;
  if (points.length < 2) return card(title, h("p.empty", "Collecting samples…"));
  const lines = series.map(([name, value]) => ({ name, value, peak: Math.max(...points.map((p) => value(p) ?? -1)) }));
  const largest = lines.filter((line) => line.peak >= 0).sort((a, b) => b.peak - a.peak);
  if (largest.length === 0) return card(title, h("p.empty", empty));
  const shown = lines.filter((line) => largest.slice(0, SERIES_MAX).includes(line));
  const axis = scale(shown.flatMap((line) => points.map(line.value)).filter(Number.isFinite));
  const selected = points.find((point) => point.time === cursor) ?? points.at(-1);
  return h(
    "section.card.chart",
    h("header", h("h2", title), h("span.muted", `${timeOfDay(selected.time)} UTC`)),
    h(
      "div.plot",
      h(
        "div.y-axis",
        axis.ticks.map((value) => h("span", format(value))),
      ),
      plot(title, history, shown, axis),
      h(
        "div.x-axis",
        [points[0], points.at(-1)].map((point) => h("span", timeOfDay(point.time))),
      ),
    ),
    h(
      "ul.legend",
      shown.map((line, index) => legendEntry(index, line.name, format(line.value(selected)))),
      largest.length > shown.length && h("li", `${counted(largest.length - shown.length, "lower line")} not shown`),
    ),
  );
}

/**
 * Returns an axis: its evenly spaced `ticks` from the top, and the `height` of a value from 0 to 1. It ends at a round
 * multiple of a power of `base`.
 */
export function linear(values, base = 10) {
  const peak = Math.max(1.5, ...values);
  const unit = base ** Math.max(0, Math.floor(Math.log(peak) / Math.log(base)));
  const magnitude = unit * 10 ** Math.floor(Math.log10(peak / unit));
  const top = [1.2, 2, 3, 4, 6, 8, 10, 12].map((factor) => factor * magnitude).find((end) => end > peak);
  return { ticks: [top, top / 2, 0], height: (value) => value / top };
}

/** Returns an axis for positive values on which one outlier does not flatten the others. */
export function logarithmic(values) {
  const low = Math.floor(Math.log10(Math.min(...values)));
  const high = Math.floor(Math.log10(Math.max(...values))) + 1;
  const ticks = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (high - index));
  return { ticks, height: (value) => (Math.log10(value) - low) / (high - low) };
}

function plot(title, { points, step_seconds }, lines, axis) {
  const x = (time) => (100 * (time - points[0].time)) / (points.at(-1).time - points[0].time);
  const y = (value) => 100 * (1 - axis.height(value));
  const path = ({ value }) => {
    const known = points.filter((point) => Number.isFinite(value(point)));
    const commands = known.map((point, index) => {
      const continues = index > 0 && point.time - known[index - 1].time <= (GAP_POINTS + 1) * step_seconds;
      const position = `${x(point.time)} ${y(value(point))}`;
      return continues ? `L${position}` : `M${position}h0.01`;
    });
    return commands.join("");
  };
  const label = `${title}. The arrow keys select the time for which the legend gives values.`;
  const accessibility = { role: "img", "aria-label": label, tabindex: 0 };
  return h(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", ...accessibility, ...cursorHandlers(points, x) },
    h("path.grid", { d: axis.ticks.map((tick) => `M0 ${y(tick)}H100`).join("") }),
    points.some((point) => point.time === cursor) && h("path.cursor", { d: `M${x(cursor)} 0V100` }),
    lines.map((line, index) => h(`path.line.series-${index}`, { d: path(line) })),
  );
}

function cursorHandlers(points, x) {
  return {
    onpointermove(event) {
      const { left, width } = event.currentTarget.getBoundingClientRect();
      const distance = (point) => Math.abs(x(point.time) - (100 * (event.clientX - left)) / width);
      moveCursor(points.reduce((a, b) => (distance(a) <= distance(b) ? a : b)).time);
    },
    onkeydown({ key }) {
      const time = cursor ?? points.at(-1).time;
      if (key === "ArrowLeft") moveCursor(points.findLast((point) => point.time < time)?.time ?? time);
      if (key === "ArrowRight") moveCursor(points.find((point) => point.time > time)?.time ?? null);
    },
    onpointerleave: () => moveCursor(null),
    // Removing a focused chart also fires this event, in the middle of a render.
    onblur: () => queueMicrotask(() => moveCursor(null)),
  };
}

function legendEntry(index, name, value) {
  const line = h(`path.line.series-${index}`, { d: "M1 4H23" });
  return h("li", h("svg", { width: 24, height: 8, "aria-hidden": "true" }, line), h("span", name), h("b", value));
}

// Draws one state of a prediction: the datacenters on a circle with their nodes, and the traffic between them.

import { h } from "./dom.js";
import { byteRate, counted, shortLocality } from "./format.js";

const BOX_WIDTH = 144;
const HEADER_HEIGHT = 64;
const NODE_PITCH = 31;
const NODES_PER_ROW = 4;
const NAME_LENGTH_MAX = 15;
/** With more datacenters, the labels of links would overlap. */
const LABELLED_MAX = 3;

/** Draws `state`, which is `before` or `after` of `prediction`. `members` are the nodes of /api/cluster. */
export function topology(label, state, prediction, members) {
  const { boxes, viewBox } = layOut(state, members);
  const pairs = boxes.flatMap((a, index) => boxes.slice(index + 1).map((b) => [a, b]));
  // Both pictures use the same scale, so that they can be compared.
  const peak = Math.max(1, ...pairs.flatMap((ends) => [prediction.before, prediction.after].map((s) => rate(s, ends))));
  return h(
    "svg.topology",
    { viewBox, role: "img", "aria-label": `${label}: ${boxes.map((box) => `${box.name} ${summary(box)}`).join(", ")}` },
    pairs.map((ends) => link(ends, rate(state, ends), peak, boxes.length <= LABELLED_MAX)),
    boxes.map((box) => datacenter(box, prediction.ranges)),
  );
}

function layOut({ datacenters, nodes }, members) {
  const names = datacenters.map((entry) => entry.datacenter);
  const homes = new Map(members.map((member) => [member.node, member.datacenter]));
  const groups = names.map((name) => nodes.filter(({ node }) => homes.get(node) === name));
  const rows = Math.ceil(Math.max(...groups.map((group) => group.length)) / NODES_PER_ROW);
  const height = HEADER_HEIGHT + rows * NODE_PITCH + 6;
  const distance = Math.hypot(BOX_WIDTH, height) + 70;
  const radius = names.length > 1 ? distance / 2 / Math.sin(Math.PI / names.length) : 0;
  const boxes = datacenters.map((entry, index) => {
    const angle = ((2 * index - 1) * Math.PI) / names.length;
    const position = { x: radius * Math.sin(angle), y: -0.8 * radius * Math.cos(angle), height };
    return { ...entry, ...position, name: shortLocality(entry.datacenter, names), nodes: groups[index] };
  });
  const halfWidth = Math.max(distance / 2, ...boxes.map((box) => Math.abs(box.x))) + BOX_WIDTH / 2 + 2;
  const top = Math.min(...boxes.map((box) => box.y)) - height / 2 - 2;
  const bottom = Math.max(...boxes.map((box) => box.y)) + height / 2 + 2;
  return { boxes, viewBox: `${-halfWidth} ${top} ${2 * halfWidth} ${bottom - top}` };
}

/** Returns the bytes per second between two datacenters, in both directions together. */
function rate(state, ends) {
  const names = ends.map((box) => box.datacenter);
  const links = state.links.filter(({ from, to }) => names.includes(from) && names.includes(to));
  return links.reduce((sum, entry) => sum + entry.bytes_per_second, 0);
}

function link([a, b], bytesPerSecond, peak, isLabelled) {
  const ends = { x1: a.x, y1: a.y, x2: b.x, y2: b.y };
  if (a.nodes_live === 0 || b.nodes_live === 0) return h("g.link.lost", h("line", ends));
  const label = h(
    "g",
    { transform: `translate(${(a.x + b.x) / 2} ${(a.y + b.y) / 2})` },
    h("rect", { x: -35, y: -10, width: 70, height: 20, rx: 10 }),
    h("text", { y: 4 }, byteRate(bytesPerSecond)),
  );
  return h(
    "g.link",
    h("title", `${a.name} and ${b.name}: ${byteRate(bytesPerSecond)}`),
    h("line", { ...ends, "stroke-width": 1.5 + (6 * bytesPerSecond) / peak }),
    isLabelled && label,
  );
}

const summary = (box) => (box.nodes_live === 0 ? "down" : counted(box.leaders, "leader"));

function datacenter(box, ranges) {
  const name = box.name.length > NAME_LENGTH_MAX ? `…${box.name.slice(1 - NAME_LENGTH_MAX)}` : box.name;
  const bar = { x: 12, y: 49, width: BOX_WIDTH - 24, height: 6, rx: 3 };
  const transform = `translate(${box.x - BOX_WIDTH / 2} ${box.y - box.height / 2})`;
  return h(
    "g.site",
    { class: box.nodes_live === 0 && "lost", transform },
    h("title", box.datacenter),
    h("rect.box", { width: BOX_WIDTH, height: box.height, rx: 8 }),
    h("text.name", { x: 12, y: 22 }, name),
    h("text", { x: 12, y: 40 }, summary(box)),
    h("rect.track", bar),
    h("rect.share", { ...bar, width: (bar.width * box.leaders) / Math.max(ranges, 1) }),
    box.nodes.map(nodeSymbol),
  );
}

function nodeSymbol({ node, live, leaders }, index) {
  const x = 12 + (index % NODES_PER_ROW) * NODE_PITCH;
  const y = HEADER_HEIGHT + Math.floor(index / NODES_PER_ROW) * NODE_PITCH;
  return h(
    "g.member",
    { class: !live && "lost", transform: `translate(${x} ${y})` },
    h("title", `Node ${node}: ${live ? counted(leaders, "leader") : "down"}`),
    h("rect", { width: 27, height: 26, rx: 5 }),
    h("text", { x: 13.5, y: 17 }, live ? node : "✕"),
  );
}

// SPDX-License-Identifier: Apache-2.0
// The SVG elements of the graph's nodes and arrows, and the legend. Each state has a text or a shape as well as a colour.

import { html, svg } from "./dom.js";
import { count, percent, qualified } from "./format.js";
import { HIGH_ERROR_RATIO, summarize } from "./traffic.js";

/** @import {Arrow, DrawnNode} from "./graph-model.js" */
/** @import {Box, Point} from "./graph-layout.js" */

/** The arrowheads, one for each colour. */
export function markers() {
  const size = { markerUnits: "userSpaceOnUse", markerWidth: 10, markerHeight: 12, refX: 1, refY: 6, orient: "auto" };
  const tones = ["neutral", "idle", "warning", "bad", "plaintext"];
  return svg("defs", {}, ...tones.map((tone) => svg("marker", { id: `head-${tone}`, class: tone, ...size }, svg("path", { d: "M0,0L10,6L0,12z" }))));
}

/**
 * @param {DrawnNode["kind"]} kind
 * @param {{width: number, height: number}} size
 */
function outline(kind, { width, height }) {
  const [x, y, cut] = [width / 2, height / 2, height / 3];
  if (kind === "waypoint") return svg("path", { class: "shape", d: `M${-x},0l${cut},${-y}H${x - cut}L${x},0l${-cut},${y}H${cut - x}z` });
  if (kind === "gateway") return svg("path", { class: "shape", d: `M${-x},${-y}H${x - cut}L${x},0l${-cut},${y}H${-x}z` });
  if (kind === "namespace") return svg("path", { class: "shape", d: `M${-x},${-y - height / 8}h${width / 3}l${height / 8},${height / 8}H${x}V${y}H${-x}z` });
  return svg("rect", { class: "shape", x: -x, y: -y, width, height, rx: kind === "service" ? y : height / 10 });
}

/**
 * Keeps both ends, because names often differ only in a suffix.
 * @param {string} text
 * @param {number} length
 */
function shorten(text, length) {
  return text.length <= length ? text : `${text.slice(0, length - 6)}…${text.slice(-5)}`;
}

/**
 * @param {DrawnNode} node
 * @param {Box} box
 * @param {number} windowSeconds
 */
export function nodeShape(node, box, windowSeconds) {
  const members = [...node.members];
  const outside = node.kind !== "namespace" && node.kind !== "service" && members.every((member) => !member.inMesh);
  const ids = new Set(members.map((member) => member.id));
  const inbound = [...node.edges].filter((edge) => ids.has(edge.path.at(-1) ?? ""));
  // Traffic within a namespace has no arrow, so its node shows the most serious problem.
  const problem = node.kind === "namespace" ? summarize(inbound, windowSeconds).problems[0] : undefined;
  const services = members.filter((member) => member.kind === "service").length;
  const contents = services > 0 ? count(services, "service") : count(members.length, "workload");
  const detail = node.kind === "namespace" ? (problem?.text ?? contents) : outside ? [node.namespace, "no mesh"].filter(Boolean).join(" · ") : node.namespace;
  const name = node.kind === "namespace" ? `namespace ${node.name}, ${detail}` : `${node.kind} ${qualified(node)}${outside ? ", not in the mesh" : ""}`;
  const hop = node.kind === "waypoint";
  return svg(
    "g",
    { class: `node ${node.kind} ${outside ? "outside" : ""} ${problem?.tone ?? ""}`, transform: `translate(${box.x},${box.y})`, "aria-label": name },
    svg("title", {}, name),
    outline(node.kind, box),
    svg("text", { class: "name", y: hop ? 4 : -2 }, shorten(node.name, hop ? 12 : 17)),
    !hop && svg("text", { class: "detail", y: 14 }, shorten(detail, 21)),
  );
}

/**
 * @param {Arrow} arrow
 * @param {{path: string, label: Point}} route
 * @param {number} windowSeconds
 */
export function arrowShape(arrow, { path, label }, windowSeconds) {
  const { perSecond, rate, active, plaintext, problems } = summarize([...arrow.edges], windowSeconds);
  const tone = problems[0]?.tone ?? (active ? "neutral" : "idle");
  const width = Math.min(6, 1 + 1.2 * Math.log10(1 + perSecond));
  const name = [`${qualified(arrow.source)} to ${qualified(arrow.target)}`, rate, ...problems.map((problem) => problem.text)].filter(Boolean).join(", ");
  return svg(
    "g",
    { class: `arrow ${tone} ${plaintext ? "dashed" : ""}`, "aria-label": name },
    svg("title", {}, name),
    svg("path", { class: "target", d: path }),
    svg("path", { class: "line", d: path, "stroke-width": width.toFixed(1), "marker-end": `url(#head-${tone})` }),
    svg("text", { x: label.x, y: label.y - 8 }, rate),
    ...problems.map(({ tone, text }, row) => svg("text", { class: `problem ${tone}`, x: label.x, y: label.y + 17 + 13 * row }, text)),
  );
}

export function legend() {
  /** @type {(text: string, sample: Element) => Element} */
  const entry = (text, sample) => html("li", {}, svg("svg", { viewBox: "-15 -10 30 20", width: 30, height: 20, "aria-hidden": "true" }, sample), text);
  /** @type {(kind: DrawnNode["kind"], more?: string) => Element} */
  const node = (kind, more = "") => svg("g", { class: `node ${kind} ${more}` }, outline(kind, { width: 26, height: 14 }));
  /** @type {(classes: string) => Element} */
  const line = (classes) => svg("g", { class: `arrow ${classes}` }, svg("path", { class: "line", d: "M-14,0H14", "stroke-width": 2.5 }));
  return html(
    "ul",
    { class: "legend", "aria-label": "Legend" },
    entry("Service", node("service")),
    entry("Workload", node("workload")),
    entry("Not in the mesh", node("workload", "outside")),
    entry("Waypoint", node("waypoint")),
    entry("Gateway", node("gateway")),
    entry("Namespace", node("namespace")),
    entry("Mutual TLS or same node; width by rate", line("neutral")),
    entry("Plaintext", line("plaintext dashed")),
    entry("Denials or errors", line("warning")),
    entry(`${percent(HIGH_ERROR_RATIO)} errors or more`, line("bad")),
  );
}

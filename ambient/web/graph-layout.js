// SPDX-License-Identifier: Apache-2.0
// Positions of the graph's nodes and edges, from left to right. They depend on the topology alone, never on the figures.

import { Graph, layout } from "./vendor/dagre.esm.js";

/** @typedef {{x: number, y: number}} Point */
/** @typedef {Point & {width: number, height: number}} Box A rectangle, by its centre. */
/** @typedef {{width: number, height: number, nodes: Map<string, Box>, edges: Map<string, {path: string, label: Point}>}} Layout */

const NODE = { width: 148, height: 48 };
const HOP = { width: 100, height: 32 };
const LABEL = { width: 76, height: 40, labelpos: "c" };
const GAP = 20;

/**
 * Nodes without an edge go into a grid below the others.
 * @param {import("./graph-model.js").Drawing} drawing
 * @returns {Layout}
 */
export function arrange({ nodes, arrows }) {
  const graph = new Graph().setGraph({ rankdir: "LR", nodesep: GAP, edgesep: 12, ranksep: 44, marginx: GAP, marginy: GAP });
  // The library keeps nodes in plain objects, so it gets numbers in place of names from the mesh.
  const names = new Map(nodes.map((node, index) => [node.id, `n${index}`]));
  const name = (/** @type {string} */ id) => names.get(id) ?? "";
  const connected = new Set(arrows.flatMap((arrow) => [arrow.source.id, arrow.target.id]));
  for (const node of nodes) if (connected.has(node.id)) graph.setNode(name(node.id), { ...(node.kind === "waypoint" ? HOP : NODE) });
  for (const { source, target } of arrows) graph.setEdge(name(source.id), name(target.id), { ...LABEL });
  if (arrows.length > 0) layout(graph);

  /** @type {(id: string) => Box} */
  const box = (id) => graph.node(name(id));
  /** @type {Layout} */
  const result = { width: graph.graph().width ?? 0, height: graph.graph().height ?? 0, nodes: new Map(), edges: new Map() };
  for (const id of connected) result.nodes.set(id, box(id));
  for (const arrow of arrows) {
    /** @type {Point[]} */
    const points = graph.edge(name(arrow.source.id), name(arrow.target.id)).points.slice(1, -1);
    const [source, target] = [box(arrow.source.id), box(arrow.target.id)];
    const { x = points[0]?.x, y = points[0]?.y } = graph.edge(name(arrow.source.id), name(arrow.target.id));
    result.edges.set(arrow.id, { path: curve(source, points, target, x), label: { x, y } });
  }

  const alone = nodes.filter((node) => !connected.has(node.id));
  const columns = Math.max(Math.ceil(Math.sqrt(alone.length * 0.7)), Math.floor(result.width / (NODE.width + GAP)));
  const top = result.height;
  alone.forEach((node, index) => {
    const right = ((index % columns) + 1) * (NODE.width + GAP);
    const bottom = top + (Math.floor(index / columns) + 1) * (NODE.height + GAP);
    result.nodes.set(node.id, { ...NODE, x: right - NODE.width / 2, y: bottom - NODE.height / 2 });
    result.width = Math.max(result.width, right + GAP);
    result.height = bottom + GAP;
  });
  return result;
}

/**
 * A path from the side of one node to the side of the other, which is horizontal at each point and along the label.
 * @param {Box} source
 * @param {Point[]} between
 * @param {Box} target
 * @param {number} labelX
 */
function curve(source, between, target, labelX) {
  const direction = Math.sign(target.x - source.x);
  // An edge against the main direction attaches lower, so that it does not cover the opposite edge.
  const offset = direction < 0 ? 12 : 0;
  const flat = direction * 24;
  const points = between.flatMap(({ x, y }) => (x === labelX ? [{ x: x - flat, y }, { x: x + flat, y }] : [{ x, y }]));
  let from = { x: source.x + (direction * source.width) / 2, y: source.y + offset };
  let path = `M${from.x},${from.y}`;
  for (const to of [...points, { x: target.x - direction * (target.width / 2 + 9), y: target.y + offset }]) {
    const middle = (from.x + to.x) / 2;
    path += `C${middle},${from.y} ${middle},${to.y} ${to.x},${to.y}`;
    from = to;
  }
  return path;
}

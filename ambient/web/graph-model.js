// SPDX-License-Identifier: Apache-2.0
// Turns the API's graph into what is drawn: applies the filters, and groups nodes by namespace when there are too many.
// A service and its only workload of the same name are one node.

import { qualified } from "./format.js";
import { edgeKey, summarize } from "./traffic.js";

/** @import {Graph, GraphEdge, GraphNode, NodeKind} from "./api.d.ts" */
/** @typedef {{namespace: string, search: string, focus: string, idle: boolean, problems: boolean}} Filter */
/** @typedef {{nodes: GraphNode[], edges: GraphEdge[], idle: GraphNode[], hiddenIdle: number, matches: (node: GraphNode) => boolean}} Selection */
/** @typedef {{id: string, kind: NodeKind | "namespace", namespace: string, name: string, members: Set<GraphNode>, edges: Set<GraphEdge>}} DrawnNode */
/** @typedef {{id: string, source: DrawnNode, target: DrawnNode, edges: Set<GraphEdge>}} Arrow */
/** @typedef {{nodes: DrawnNode[], arrows: Arrow[], grouped: boolean}} Drawing */

/** Beyond these, a drawing is hard to read and slow to lay out. */
export const MAX_NODES = 80;
export const MAX_ARROWS = 160;

/**
 * The edges that touch a node which matches the filter, with their nodes, and the matching nodes without traffic.
 * @param {Graph} graph
 * @param {Filter} filter
 * @returns {Selection}
 */
export function select(graph, filter) {
  const focused = graph.nodes.filter((node) => qualified(node) === filter.focus);
  const focus = new Set(focused.flatMap((node) => [node.id, ...node.backends]));
  const search = filter.search.trim().toLowerCase();
  const matches = (/** @type {GraphNode} */ node) =>
    (!filter.focus || focus.has(node.id)) &&
    (!filter.namespace || node.namespace === filter.namespace) &&
    qualified(node).toLowerCase().includes(search);
  const matching = new Set(graph.nodes.filter(matches).map((node) => node.id));
  const edges = graph.edges
    .filter((edge) => edge.path.some((id) => matching.has(id)))
    .filter((edge) => filter.idle || graph.sampling || edge.active)
    .filter((edge) => !filter.problems || summarize([edge], graph.windowSeconds).problems.length > 0)
    .map((edge) => ({ edge, id: edgeKey(edge) }))
    .sort(byId)
    .map(({ edge }) => edge);
  const used = new Set(edges.flatMap((edge) => edge.path));
  const idle = filter.problems ? [] : graph.nodes.filter((node) => matching.has(node.id) && !used.has(node.id));
  const showIdle = filter.idle || search !== "" || filter.focus !== "";
  return { nodes: graph.nodes.filter((node) => used.has(node.id)), edges, idle: showIdle ? idle : [], hiddenIdle: showIdle ? 0 : idle.length, matches };
}

/**
 * The most detailed drawing within the limits, or null if there is none.
 * @param {Selection} selection
 * @param {Filter} filter
 */
export function draw(selection, filter) {
  /** @type {((node: GraphNode) => boolean)[]} */
  const groupings = [() => false, (node) => !selection.matches(node)];
  if (!filter.namespace) groupings.push(() => true);
  for (const isGrouped of groupings) {
    const drawing = build(selection, isGrouped);
    if (drawing.nodes.length <= MAX_NODES && drawing.arrows.length <= MAX_ARROWS) return drawing;
  }
  return null;
}

/**
 * @param {Selection} selection
 * @param {(node: GraphNode) => boolean} isGrouped
 * @returns {Drawing}
 */
function build(selection, isGrouped) {
  const known = new Map([...selection.nodes, ...selection.idle].map((node) => [node.id, node]));
  /** @type {Map<GraphNode, GraphNode>} */
  const serviceOf = new Map();
  for (const service of known.values()) {
    const backend = service.backends.length === 1 ? known.get(service.backends[0] ?? "") : undefined;
    if (backend?.kind === "workload" && qualified(backend) === qualified(service)) serviceOf.set(backend, service);
  }
  /** @type {Map<string, DrawnNode>} */
  const nodes = new Map();
  /** @type {Map<string, Arrow>} */
  const arrows = new Map();

  /** @type {(member: GraphNode) => DrawnNode} */
  const drawnNode = (member) => {
    const { id, kind, namespace, name } = serviceOf.get(member) ?? member;
    /** @type {Omit<DrawnNode, "members" | "edges">} */
    let shown = { id, kind, namespace, name };
    if (isGrouped(member)) shown = { id: `namespace ${namespace}`, kind: "namespace", namespace, name: namespace || "external" };
    const node = nodes.get(shown.id) ?? { ...shown, members: new Set(), edges: new Set() };
    nodes.set(node.id, node);
    node.members.add(member);
    return node;
  };

  for (const edge of selection.edges) {
    /** @type {DrawnNode | undefined} */
    let target;
    for (const member of edge.path.flatMap((id) => known.get(id) ?? []).reverse()) {
      const source = drawnNode(member);
      source.edges.add(edge);
      if (target && target !== source) {
        const id = `${source.id} > ${target.id}`;
        const arrow = arrows.get(id) ?? { id, source, target, edges: new Set() };
        arrows.set(id, arrow);
        arrow.edges.add(edge);
      }
      target = source;
    }
  }
  for (const node of selection.idle) drawnNode(node);
  const sorted = [...nodes.values()].sort(byId);
  return { nodes: sorted, arrows: [...arrows.values()].sort(byId), grouped: sorted.some((node) => node.kind === "namespace") };
}

/** @type {(a: {id: string}, b: {id: string}) => number} */
function byId(a, b) {
  return a.id < b.id ? -1 : Number(a.id > b.id);
}

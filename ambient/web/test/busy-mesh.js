// SPDX-License-Identifier: Apache-2.0
// A graph response with traffic between 500 services. A lab has at most 100 pods, so it cannot produce one.

/** @import {Graph, GraphEdge, GraphNode} from "../api.d.ts" */

const SERVICES = 500;

/**
 * The services of a namespace form a binary tree of calls, and every fifth calls the next five. `service-7` fails half of its requests.
 * @param {number} namespaces
 * @returns {Graph}
 */
export function busyMesh(namespaces) {
  /** @type {(kind: "service" | "workload", index: number) => GraphNode} */
  const node = (kind, index) => ({
    id: `${kind} ${index}`,
    kind,
    namespace: `team-${index % namespaces}`,
    name: `service-${index}`,
    inMesh: true,
    pods: 1,
    backends: kind === "service" ? [`workload ${index}`] : [],
    waypoint: null,
    requests: null,
    tcp: null,
  });
  const peer = (/** @type {number} */ index) => ({ namespace: `team-${index % namespaces}`, workload: `service-${index}`, identity: null });
  /** @type {(from: number, to: number) => GraphEdge} */
  const edge = (from, to) => {
    const count = 20 * (1 + (to % 17));
    const failures = to === 7 ? count / 2 : 0;
    return {
      path: [`workload ${from}`, `service ${to}`, `workload ${to}`],
      source: peer(from),
      destination: peer(to),
      service: { namespace: peer(to).namespace, name: peer(to).workload },
      hops: [], hosts: [],
      mutualTls: true,
      security: "mutual_tls",
      active: true,
      requests: { count, failures, denied: 0, perSecond: count / 10, successRate: 1 - failures / count, latencyMs: { p50: 2, p95: 9, p99: 30 } },
      tcp: null,
    };
  };
  const indexes = Array.from({ length: SERVICES }, (_, index) => index);
  const callees = (/** @type {number} */ index) => [2 * index - (index % namespaces) + namespaces, 2 * index - (index % namespaces) + 2 * namespaces];
  return {
    readAt: Date.now(),
    sampling: false,
    windowSeconds: 10,
    unread: [],
    nodes: indexes.flatMap((index) => [node("service", index), node("workload", index)]),
    edges: indexes.flatMap((from) => [...callees(from), ...(from % 5 === 0 ? [from + 1, from + 2, from + 3, from + 4, from + 5] : [])].filter((to) => to < SERVICES).map((to) => edge(from, to))),
  };
}

// SPDX-License-Identifier: Apache-2.0
// Traffic figures: their sums, and how the graph, its details and the workload page present them.

import { html } from "./dom.js";
import { duration, number, percent, qualified, throughput } from "./format.js";
import { link } from "./location.js";
import { badge, facts } from "./page.js";
import { table } from "./table.js";

/** @import {GraphEdge, GraphNode, Stats} from "./api.d.ts" */
/** @typedef {{tone: import("./page.js").Tone, text: string}} Problem */

/** From this share of failed requests or connections, errors are red instead of amber. */
export const HIGH_ERROR_RATIO = 0.05;
const MAX_HOSTS = 10;
/** The names of peers that have no workload page. */
const NO_WORKLOAD = ["unknown", "(no endpoint)"];

/**
 * The rate and the problems of some edges together. An edge counts by its requests if a proxy saw them, else by its connections.
 * @param {GraphEdge[]} edges
 * @param {number} windowSeconds
 */
export function summarize(edges, windowSeconds) {
  let [requestRate, connectionRate, open, attempts, failures, denied] = [0, 0, 0, 0, 0, 0];
  for (const { requests, tcp } of edges) {
    if (requests?.count) {
      requestRate += requests.perSecond;
      attempts += Math.max(requests.count, requests.denied + (tcp?.denied ?? 0));
      failures += requests.failures;
      denied += requests.denied + (tcp?.denied ?? 0);
    } else if (tcp) {
      connectionRate += tcp.opened / (windowSeconds || 1);
      open += tcp.open;
      attempts += Math.max(tcp.opened, tcp.failed);
      failures += tcp.failed - tcp.denied;
      denied += tcp.denied;
    }
  }
  const plaintext = edges.filter((edge) => edge.security === "plaintext").length;
  /** @type {Problem[]} The most serious is first. */
  const problems = [];
  if (failures > 0) problems.push({ tone: failures / attempts >= HIGH_ERROR_RATIO ? "bad" : "warning", text: `${percent(failures / attempts)} errors` });
  if (denied > 0) problems.push({ tone: "warning", text: `${percent(denied / attempts)} denied` });
  if (plaintext > 0) problems.push({ tone: "plaintext", text: plaintext < edges.filter((edge) => edge.security).length ? "some plaintext" : "plaintext" });
  const rates = [requestRate > 0 && `${number(requestRate)} req/s`, connectionRate > 0 && `${number(connectionRate)} conn/s`, open > 0 && `${open} open`];
  // Before the first window ends, it is not known which edges are idle.
  const isMeasuring = windowSeconds === 0;
  const active = isMeasuring || edges.some((edge) => edge.active);
  return { perSecond: requestRate + connectionRate, rate: rates.find((rate) => rate) || (isMeasuring ? "measuring…" : active ? "" : "idle"), active, plaintext: plaintext > 0, problems };
}

/** @param {Stats} stats */
export function figures({ requests, tcp }) {
  const latency = requests?.latencyMs;
  return facts([
    ["Success rate", typeof requests?.successRate === "number" && percent(requests.successRate)],
    ["Requests", requests && `${number(requests.perSecond)}/s`],
    ["Latency p50", latency && duration(latency.p50)],
    ["Latency p95", latency && duration(latency.p95)],
    ["Latency p99", latency && duration(latency.p99)],
    ["Denied requests", !!requests?.denied && String(requests.denied)],
    ["Open connections", tcp && String(tcp.open)],
    ["New connections", tcp && String(tcp.opened)],
    ["Failed connections", !!tcp?.failed && String(tcp.failed)],
    ["Denied connections", !!tcp?.denied && String(tcp.denied)],
    ["Read", tcp && throughput(tcp.readBytesPerSecond)],
    ["Written", tcp && throughput(tcp.writeBytesPerSecond)],
  ]);
}

/** @param {GraphNode} node */
export function hasPage(node) {
  return node.kind !== "service" && node.kind !== "external" && node.pods > 0;
}

/** @param {{namespace: string, name: string}} workload */
export function workloadLink({ namespace, name }) {
  return html("a", { href: link("workload", { namespace, name }) }, qualified({ namespace, name }));
}

/** @param {import("./api.d.ts").Peer} peer */
export function peerLink({ namespace, workload }) {
  return NO_WORKLOAD.includes(workload) || namespace === "unknown" || !namespace ? workload : workloadLink({ namespace, name: workload });
}

/** @param {GraphEdge} edge */
export function hostNames({ hosts }) {
  return hosts.length > MAX_HOSTS ? `${hosts.slice(0, MAX_HOSTS).join(", ")} and ${hosts.length - MAX_HOSTS} more` : hosts.join(", ");
}

/** @param {GraphEdge} edge */
export function edgeKey(edge) {
  return JSON.stringify([edge.path, edge.source.identity, edge.destination.identity, edge.security]);
}

/**
 * @param {GraphEdge} edge
 * @param {number} windowSeconds
 */
export function badges(edge, windowSeconds) {
  const protection = edge.security !== null && edge.security !== "plaintext" && badge("good", edge.security === "same_node" ? "same node" : "mTLS");
  return [protection, ...summarize([edge], windowSeconds).problems.map(({ tone, text }) => badge(tone, text))];
}

/**
 * @param {string} label
 * @param {GraphEdge[]} edges
 * @param {number} windowSeconds
 * @param {number} [limit]
 */
export function edgeTable(label, edges, windowSeconds, limit) {
  /** @type {(title: "p50" | "p95" | "p99") => import("./table.js").Column<GraphEdge>} */
  const latency = (title) => ({ title, numeric: true, value: ({ requests }) => requests?.latencyMs?.[title], cell: ({ requests }) => (requests?.latencyMs ? duration(requests.latencyMs[title]) : "–") });
  return table(label, edges, edgeKey, [
    { title: "Source", cell: (edge) => peerLink(edge.source) },
    { title: "Via", cell: (edge) => edge.hops.map((hop) => (hop.name === hop.kind ? hop.kind : `${hop.kind} ${hop.name}`)).join(", ") || "–" },
    { title: "Service", cell: (edge) => (edge.service ? qualified(edge.service) : "–") },
    { title: "Destination", cell: (edge) => (NO_WORKLOAD.includes(edge.destination.workload) ? hostNames(edge) || "–" : peerLink(edge.destination)) },
    { title: "Status", cell: (edge) => badges(edge, windowSeconds) },
    { title: "Rate", numeric: true, value: (edge) => summarize([edge], windowSeconds).perSecond, cell: (edge) => summarize([edge], windowSeconds).rate },
    { title: "Success", numeric: true, value: ({ requests }) => requests?.successRate, cell: ({ requests }) => (typeof requests?.successRate === "number" ? percent(requests.successRate) : "–") },
    latency("p50"),
    latency("p95"),
    latency("p99"),
  ], limit);
}

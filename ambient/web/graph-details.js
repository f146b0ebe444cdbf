// SPDX-License-Identifier: Apache-2.0
// The panel that describes the selected node or arrow.

import { html } from "./dom.js";
import { count, duration, qualified } from "./format.js";
import { changed, link } from "./location.js";
import { badge, facts } from "./page.js";
import { badges, edgeKey, figures, hasPage, hostNames, peerLink, summarize } from "./traffic.js";

/** @import {GraphEdge} from "./api.d.ts" */
/** @import {Arrow, DrawnNode} from "./graph-model.js" */

const MAX_LISTED_EDGES = 30;

/**
 * @param {DrawnNode | Arrow} item
 * @param {number} windowSeconds
 */
export function details(item, windowSeconds) {
  const isNode = "kind" in item;
  const edges = [...item.edges];
  return [
    html("small", {}, isNode ? item.kind : "traffic"),
    html("h2", {}, isNode ? title(item) : `${title(item.source)} → ${title(item.target)}`),
    ...(isNode ? describeNode(item) : []),
    isNode && html("h3", {}, "Traffic"),
    edges.length === 0 && html("p", { class: "muted" }, "No traffic was seen."),
    html("ul", { class: "edges", "data-key": "edges" }, ...edges.slice(0, MAX_LISTED_EDGES).map((edge) => describeEdge(edge, isNode, windowSeconds))),
    edges.length > MAX_LISTED_EDGES && html("p", { class: "muted" }, `The table lists ${edges.length - MAX_LISTED_EDGES} more.`),
    html("a", { class: "button close", href: changed({ select: null }), "aria-label": "Close the details", "data-key": "close" }, "×"),
  ];
}

/** @param {DrawnNode} node */
function title(node) {
  return node.kind === "namespace" ? node.name : qualified(node);
}

/** @param {DrawnNode} node */
function describeNode(node) {
  const members = [...node.members];
  if (node.kind === "namespace") {
    const amount = (/** @type {string} */ kind) => String(members.filter((member) => member.kind === kind).length);
    return [
      node.namespace && html("p", { class: "actions" }, html("a", { class: "button", href: changed({ namespace: node.namespace, focus: null, select: null }) }, "Open namespace")),
      facts([["Services", amount("service")], ["Workloads", amount("workload")]]),
    ];
  }
  const workload = members.find(hasPage);
  // The service's figures include requests that reached no workload.
  const member = members.find(({ kind, requests }) => kind === "service" && requests) ?? workload ?? members[0];
  return [
    html(
      "p",
      { class: "actions" },
      workload && html("a", { class: "button", href: link("workload", { namespace: workload.namespace, name: workload.name }) }, "Open workload"),
      html("a", { class: "button", href: changed({ focus: qualified(node), namespace: null, search: null, select: null }) }, "Focus"),
    ),
    member && html("p", {}, member.inMesh ? badge("good", "in the mesh") : badge("neutral", "not in the mesh"), count(member.pods, member.kind === "service" ? "endpoint" : "pod")),
    member && figures(member),
  ];
}

/**
 * @param {GraphEdge} edge
 * @param {boolean} brief
 * @param {number} windowSeconds
 */
function describeEdge(edge, brief, windowSeconds) {
  const latency = edge.requests?.latencyMs;
  const destination = edge.destination.workload === "unknown" && edge.service ? qualified(edge.service) : hostNames(edge) || peerLink(edge.destination);
  const way = [edge.service ? `service ${edge.service.name}` : "by address", ...edge.hops.map((hop) => `through ${hop.name}`)].join(", ");
  return html(
    "li",
    { "data-key": edgeKey(edge) },
    html("div", {}, peerLink(edge.source), " → ", destination, html("small", {}, way)),
    html("div", { class: "muted" }, ...badges(edge, windowSeconds), summarize([edge], windowSeconds).rate, brief && latency && `, p95 ${duration(latency.p95)}`),
    !brief && figures(edge),
    !brief && html("div", { class: "stacked" }, facts([["Client identity", edge.source.identity ?? "none"], ["Server identity", edge.destination.identity ?? "none"]])),
  );
}

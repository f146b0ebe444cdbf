// SPDX-License-Identifier: Apache-2.0
// The page of one workload: figures, callers, callees, policies, routes, certificates and pods.

import { charts } from "./charts.js";
import { poll } from "./client.js";
import { html, update } from "./dom.js";
import { count, dateTime, qualified } from "./format.js";
import { current, link } from "./location.js";
import { badge, empty, heading, lines, loading, section, status } from "./page.js";
import { table } from "./table.js";
import { edgeTable, figures } from "./traffic.js";

/** @import {Certificate, GraphEdge, Pod, Policy, Route, Workload} from "./api.d.ts" */

/** @type {import("./app.js").View} */
export function workloadPage(main, signal) {
  const { parameters } = current();
  const workload = { namespace: parameters.get("namespace") ?? "", name: parameters.get("name") ?? "" };
  document.title = `${qualified(workload)} · Culvert`;
  poll({ name: "workload", parameters: new URLSearchParams(workload), intervalMs: 3000, signal }, (state) => {
    const { data } = state;
    update(main, heading(qualified(workload), ...(data ? describe(data) : [])), status(state, "the workload"), ...(data ? sections(data) : []));
  });
}

/** @param {Workload} workload */
function describe({ node, services }) {
  return [
    node.inMesh ? badge("good", "in the mesh") : badge("neutral", "not in the mesh"),
    [node.kind, count(node.pods, "pod"), ...services.map((service) => `service ${service.name}`), ""].join(" · "),
    html("a", { href: link("graph", { focus: qualified(node) }), "data-key": "graph" }, "Show in the graph"),
    " · ",
    html("a", { href: link("live", { resource: `workload/${qualified(node)}` }), "data-key": "live" }, "Live requests"),
  ];
}

/** @param {Workload} workload */
function sections({ node, sampling, windowSeconds, inbound, outbound, policies, routes, certificates, pods, history, readAt }) {
  /** @type {(title: string, list: GraphEdge[]) => Element} */
  const edges = (title, list) => section(title, list.length > 0 ? edgeTable(title, list, windowSeconds) : empty(`No ${title.toLowerCase()} were seen`));
  const tiles = node.requests || node.tcp ? html("div", { class: "tiles" }, figures(node)) : empty("No inbound traffic");
  return [
    section(
      "Inbound traffic",
      sampling ? loading("Measuring the first rates…") : tiles,
      !sampling && html("p", { class: "more" }, `Over the last ${Math.round(windowSeconds)} s.`, !node.requests && " Only waypoints and gateways measure requests."),
    ),
    charts({ history, readAt }),
    edges("Callers", inbound),
    edges("Callees", outbound),
    section("Policies", policies.length > 0 ? policyTable(policies) : empty("No authorization policy applies")),
    section("Routes", routes.length > 0 ? routeTable(routes) : empty("No route applies")),
    section("Certificates", certificates.length > 0 ? certificateTable(certificates) : empty("No proxy reports a certificate for this workload")),
    section("Pods", pods.length > 0 ? podTable(pods) : empty("No pods")),
  ];
}

/** @param {Policy[]} policies */
function policyTable(policies) {
  return table("Policies", policies, (policy) => `${qualified(policy)} ${policy.layer} ${policy.scope}`, [
    { title: "Policy", cell: qualified },
    { title: "Action", cell: ({ action, dryRun }) => [badge(action === "DENY" ? "bad" : "neutral", action), dryRun && badge("warning", "dry run")] },
    { title: "Layer", cell: (policy) => policy.layer },
    { title: "Scope", cell: (policy) => policy.scope },
    { title: "Rules", cell: ({ rules }) => (rules.length > 0 ? html("ol", { start: 0 }, ...rules.map((rule) => html("li", {}, html("code", {}, rule)))) : "None: it matches nothing") },
  ]);
}

/** @param {Route[]} routes */
function routeTable(routes) {
  const rows = routes.flatMap((route) => route.rules.map((rule, index) => ({ route, rule, index })));
  /** @type {(texts: string[], otherwise: string) => import("./dom.js").Child[]} */
  const code = (texts, otherwise) => (texts.length > 0 ? lines(texts.map((text) => html("code", {}, text))) : [otherwise]);
  return table("Routes", rows, ({ route, index }) => `${route.kind} ${qualified(route)} ${index}`, [
    { title: "Route", cell: ({ route, index }) => [qualified(route), html("small", {}, `${route.kind}, rule ${index}`)] },
    { title: "Attached to", cell: ({ route }) => lines(route.parents) },
    { title: "Matches", cell: ({ rule }) => code(rule.matches, "Everything") },
    { title: "Backends", cell: ({ rule }) => code(rule.backends, "–") },
    { title: "Filters", cell: ({ rule }) => code(rule.filters, "–") },
  ]);
}

/** @param {Certificate[]} certificates */
function certificateTable(certificates) {
  return table("Certificates", certificates, ({ identity, proxy }) => `${identity} ${proxy}`, [
    { title: "Identity", cell: ({ identity, serial }) => [html("code", {}, identity), serial && html("small", {}, `Serial number ${serial}`)] },
    { title: "Proxy", cell: ({ proxy }) => proxy },
    { title: "State", cell: ({ state, validUntil }) => (validUntil && Date.parse(validUntil) < Date.now() ? badge("bad", "Expired") : state) },
    { title: "Valid from", value: ({ validFrom }) => Date.parse(validFrom ?? ""), cell: ({ validFrom }) => (validFrom ? dateTime(validFrom) : "–") },
    { title: "Valid until", value: ({ validUntil }) => Date.parse(validUntil ?? ""), cell: ({ validUntil }) => (validUntil ? dateTime(validUntil) : "–") },
  ]);
}

/** @param {Pod[]} pods */
function podTable(pods) {
  return table("Pods", pods, (pod) => pod.name, [
    { title: "Pod", cell: (pod) => pod.name },
    { title: "Node", cell: (pod) => pod.node || "–" },
    { title: "Addresses", cell: (pod) => pod.addresses.join(", ") },
    { title: "Status", cell: (pod) => [badge(pod.status === "Healthy" ? "good" : "bad", pod.status), !pod.inMesh && badge("neutral", "not in the mesh")] },
  ]);
}

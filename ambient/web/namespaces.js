// SPDX-License-Identifier: Apache-2.0
// The overview of all namespaces, or of the workloads of one.

import { charts } from "./charts.js";
import { poll } from "./client.js";
import { html, update } from "./dom.js";
import { age, duration, number, percent } from "./format.js";
import { current, link } from "./location.js";
import { badge, empty, heading, section, status } from "./page.js";
import { table } from "./table.js";
import { workloadLink } from "./traffic.js";

/** @import {ExternalHost, Row} from "./api.d.ts" */

const MAX_HOSTS = 200;

/** @type {import("./app.js").View} */
export function namespacesPage(main, signal) {
  const namespace = current().parameters.get("namespace") ?? "";
  poll({ name: "overview", parameters: new URLSearchParams({ namespace }), intervalMs: 3000, signal }, (state) => {
    const { data } = state;
    const subject = namespace ? "Workloads" : "Namespaces";
    const graph = html("a", { href: link("graph", { namespace }) }, "Show in the graph");
    const live = html("a", { href: link("live", { resource: namespace && `ns/${namespace}` }) }, "Live requests");
    update(
      main,
      heading(namespace || "Namespaces", graph, " · ", live),
      status(state, "the overview"),
      data && charts(data),
      data && section(subject, data.rows.length > 0 ? rowTable(subject, data.rows) : empty("None were found"), html("p", { class: "more" }, `Inbound traffic of the last ${Math.round(data.windowSeconds)} s.`)),
      data && section("External hosts", data.externalHosts.length > 0 ? hostTable(data.externalHosts) : empty("No pod has called a host outside the mesh in the last 15 minutes")),
    );
  });
}

/** @type {(title: string, value: (row: Row) => number | null | undefined, format: (value: number) => import("./dom.js").Child) => import("./table.js").Column<Row>} */
function figure(title, value, format) {
  const cell = (/** @type {Row} */ row) => {
    const found = value(row);
    return typeof found === "number" ? format(found) : "–";
  };
  return { title, numeric: true, value, cell };
}

/**
 * @param {"Workloads" | "Namespaces"} subject
 * @param {Row[]} rows
 */
function rowTable(subject, rows) {
  const target = (/** @type {Row} */ { namespace, name }) => (subject === "Workloads" ? link("workload", { namespace, name }) : link("namespaces", { namespace }));
  /** @type {(tone: import("./page.js").Tone) => (amount: number) => import("./dom.js").Child} */
  const marked = (tone) => (amount) => (amount > 0 ? badge(tone, String(amount)) : "0");
  return table(subject, rows, (row) => row.name, [
    { title: "Name", cell: (row) => (row.meshed ? html("a", { href: target(row) }, row.name) : row.name === "unknown" ? "(outside the mesh)" : row.name) },
    { title: "Pods in the mesh", numeric: true, value: ({ meshed }) => meshed?.meshed, cell: ({ meshed }) => (meshed ? `${meshed.meshed} of ${meshed.total}` : "–") },
    figure("Requests/s", (row) => row.requests?.perSecond, number),
    figure("Success", (row) => row.requests?.successRate, percent),
    figure("p99", (row) => row.requests?.latencyMs?.p99, duration),
    figure("Open connections", (row) => row.tcp?.open, String),
    figure("New connections", (row) => row.tcp?.opened, String),
    figure("Failed", ({ requests, tcp }) => (requests?.failures ?? 0) + (tcp ? tcp.failed - tcp.denied : 0), marked("bad")),
    figure("Denied", ({ requests, tcp }) => (requests?.denied ?? 0) + (tcp?.denied ?? 0), marked("warning")),
  ]);
}

/** @param {ExternalHost[]} hosts */
function hostTable(hosts) {
  const shown = table("External hosts", hosts, ({ namespace, workload, host, port }) => `${namespace} ${workload} ${host} ${port}`, [
    { title: "Host", cell: (row) => row.host },
    { title: "Client", cell: ({ namespace, workload }) => workloadLink({ namespace, name: workload }) },
    { title: "Port", numeric: true, cell: (row) => String(row.port) },
    { title: "Connections so far", numeric: true, cell: (row) => String(row.connections) },
    { title: "Failed", numeric: true, cell: (row) => String(row.failed) },
    { title: "Denied", numeric: true, cell: (row) => String(row.denied) },
    { title: "Would be denied", numeric: true, cell: (row) => String(row.wouldDeny) },
    { title: "Last opened", numeric: true, value: (row) => -row.idleSeconds, cell: (row) => age(row.idleSeconds) },
  ], MAX_HOSTS);
  return html("div", {}, shown, hosts.length > MAX_HOSTS && html("p", { class: "more" }, `${MAX_HOSTS} of ${hosts.length} rows.`));
}

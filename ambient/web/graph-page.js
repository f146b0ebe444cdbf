// SPDX-License-Identifier: Apache-2.0
// The graph page: its filters, and the drawing with its details, or the table. All of its state is in the URL.

import { poll } from "./client.js";
import { html, update } from "./dom.js";
import { count, qualified } from "./format.js";
import { Canvas } from "./graph-canvas.js";
import { details } from "./graph-details.js";
import { draw, MAX_ARROWS, MAX_NODES, select } from "./graph-model.js";
import { changed, current, link } from "./location.js";
import { empty, loading, section, status } from "./page.js";
import { table } from "./table.js";
import { edgeTable, hasPage, workloadLink } from "./traffic.js";

/** @import {Graph} from "./api.d.ts" */
/** @import {Drawing, Filter, Selection} from "./graph-model.js" */

const PAGE_ROWS = 100;

/** @type {import("./app.js").View} */
export function graphPage(main, signal) {
  /** @type {import("./client.js").State<Graph>} */
  let state = {};
  let shownFilter = "";
  const toolbar = createToolbar(render);
  const canvas = new Canvas((id) => (location.hash = changed({ select: id })));
  const [notices, summary, text] = [html("div"), html("p", { class: "summary" }), html("div")];
  const panel = html("aside", { class: "card details", "aria-label": "Details" });
  const figure = html("div", { class: "figure" }, canvas.element, panel);
  figure.addEventListener("keydown", (event) => event.key === "Escape" && (location.hash = changed({ select: null })));
  main.append(html("div", { class: "heading" }, html("h1", {}, "Service graph"), summary), toolbar.element, notices, figure, text);

  function render() {
    const { parameters } = current();
    const get = (/** @type {string} */ name) => parameters.get(name) ?? "";
    const filter = { namespace: get("namespace"), search: get("search"), focus: get("focus"), idle: !!get("idle"), problems: !!get("problems") };
    const graph = state.data;
    const selection = graph && select(graph, filter);
    const isEmpty = !selection || selection.nodes.length + selection.idle.length === 0;
    const drawing = isEmpty || get("table") ? undefined : draw(selection, filter);
    const chosen = drawing && [...drawing.nodes, ...drawing.arrows].find((item) => item.id === get("select"));
    const focusWasInPanel = panel.contains(document.activeElement);

    toolbar.show(parameters, graph);
    update(notices, status(state, "the graph"), limitNotice(drawing));
    update(summary, ...(graph && selection ? describe(graph, selection) : []));
    figure.hidden = !drawing;
    panel.hidden = !chosen;
    if (graph && drawing) canvas.show(drawing, get("select"), graph.windowSeconds);
    if (graph && chosen) update(panel, ...details(chosen, graph.windowSeconds));
    else if (focusWasInPanel) canvas.focus();
    if (!graph || !selection || drawing) update(text);
    else if (isEmpty) update(text, emptyState(graph, filter, selection));
    else update(text, ...tables(graph, selection, Number(get("rows")) || PAGE_ROWS));
    if (shownFilter !== JSON.stringify(filter)) canvas.fit();
    shownFilter = JSON.stringify(filter);
  }

  poll({ name: "graph", intervalMs: 2000, signal }, (next) => {
    state = next;
    render();
  });
  return render;
}

/**
 * Each control is named after its URL parameter.
 * @param {() => void} onChange
 */
function createToolbar(onChange) {
  const namespace = html("select", { name: "namespace" });
  const search = html("input", { name: "search", type: "search", placeholder: "Service or workload", autocomplete: "off", spellcheck: "false" });
  const checkbox = (/** @type {string} */ name) => html("input", { name, type: "checkbox" });
  const [problems, idle, asTable] = [checkbox("problems"), checkbox("idle"), checkbox("table")];
  const focus = html("span");
  const element = html(
    "div",
    { class: "toolbar", role: "search", "aria-label": "Filters" },
    html("label", {}, "Namespace", namespace),
    html("label", {}, "Search", search),
    html("label", {}, problems, "Problems only"),
    html("label", {}, idle, "Show idle"),
    html("label", {}, asTable, "Show as table"),
    focus,
  );
  element.addEventListener("input", ({ target }) => {
    if (!(target instanceof HTMLInputElement || target instanceof HTMLSelectElement)) return;
    const value = target instanceof HTMLInputElement && target.type === "checkbox" ? (target.checked ? "1" : null) : target.value;
    const next = changed({ [target.name]: value, rows: null, ...(target === namespace || target === search ? { focus: null } : {}) });
    // Typing adds no history entries.
    history[target === search ? "replaceState" : "pushState"](null, "", next);
    onChange();
  });

  /** @type {(parameters: URLSearchParams, graph: Graph | undefined) => void} */
  const show = (parameters, graph) => {
    const names = new Set([parameters.get("namespace"), ...(graph?.nodes ?? []).map((node) => node.namespace)].flatMap((name) => name || []));
    update(namespace, html("option", { value: "" }, "All namespaces"), ...[...names].sort().map((name) => html("option", { value: name, "data-key": name }, name)));
    for (const field of [namespace, search]) {
      const value = parameters.get(field.name) ?? "";
      if (field.value !== value) field.value = value;
    }
    for (const box of [problems, idle, asTable]) box.checked = !!parameters.get(box.name);
    const focused = parameters.get("focus");
    update(focus, focused && html("a", { class: "button chip", href: changed({ focus: null }), "aria-label": `Clear the focus on ${focused}` }, `Focus: ${focused} ×`));
  };
  return { element, show };
}

/**
 * @param {Graph} graph
 * @param {Selection} selection
 */
function describe(graph, selection) {
  const nodes = [...selection.nodes, ...selection.idle];
  const amount = (/** @type {string} */ kind) => count(nodes.filter((node) => node.kind === kind).length, kind);
  const window = graph.sampling ? "measuring the first rates…" : `rates over the last ${Math.round(graph.windowSeconds)} s`;
  return [`${amount("service")}, ${amount("workload")}${selection.hiddenIdle > 0 ? `, ${selection.hiddenIdle} idle hidden` : ""} · ${window}`];
}

/** @param {Drawing | null | undefined} drawing Null if it exceeds the limits. */
function limitNotice(drawing) {
  const limit = `There are more than ${MAX_NODES} nodes or ${MAX_ARROWS} edges, so`;
  /** @type {(text: string) => Element} */
  const notice = (text) => html("p", { class: "notice", role: "status" }, text);
  if (drawing === null) return notice(`${limit} they are shown as a table. Search, or focus on one service, to see a graph.`);
  return drawing?.grouped && notice(`${limit} namespaces are collapsed. Open a namespace, search, or focus on one service.`);
}

/**
 * @param {Graph} graph
 * @param {Filter} filter
 * @param {Selection} selection
 */
function emptyState(graph, filter, { hiddenIdle }) {
  if (graph.sampling && graph.edges.length === 0) return loading("Reading the proxies' counters…");
  if (graph.nodes.length === 0) return empty("The mesh has no workloads", "Add a namespace with the label ", html("code", {}, "istio.io/dataplane-mode=ambient"), ".");
  if (hiddenIdle > 0) return empty("No recent traffic", "Calls appear here within seconds. ", html("a", { href: changed({ idle: "1" }) }, "Show idle services and workloads"));
  return empty(filter.problems ? "No errors, denials or plaintext traffic" : "Nothing matches the filters", html("a", { href: link("graph") }, "Clear the filters"));
}

/**
 * @param {Graph} graph
 * @param {Selection} selection
 * @param {number} rows
 */
function tables(graph, { edges, idle }, rows) {
  const more = (/** @type {number} */ total) =>
    total > rows && html("p", { class: "more" }, `${rows} of ${total} rows. `, html("a", { href: changed({ rows: String(rows + PAGE_ROWS) }) }, "Show more"));
  const idleTable = table("Idle", idle, (node) => node.id, [
    { title: "Name", cell: (node) => (hasPage(node) ? workloadLink(node) : qualified(node)) },
    { title: "Kind", cell: (node) => node.kind },
    { title: "Pods", numeric: true, cell: (node) => String(node.pods) },
  ], rows);
  return [
    edges.length > 0 && section("Traffic", edgeTable("Traffic", edges, graph.windowSeconds, rows), more(edges.length)),
    idle.length > 0 && section("Idle", idleTable, more(idle.length)),
  ];
}

// SPDX-License-Identifier: Apache-2.0
// The latest requests and connections, as `ambient tap` prints them, but each only once.

import { poll } from "./client.js";
import { html, update } from "./dom.js";
import { duration } from "./format.js";
import { changed, current } from "./location.js";
import { badge, empty, heading, section, status } from "./page.js";
import { table } from "./table.js";
import { peerLink } from "./traffic.js";

/** @import {Live, LiveEvent} from "./api.d.ts" */

/** @type {import("./app.js").View} */
export function livePage(main, signal) {
  const resource = current().parameters.get("resource") ?? "";
  const field = html("input", { value: resource, placeholder: "ns/shop or svc/shop/web", autocomplete: "off", spellcheck: "false" });
  field.addEventListener("change", () => (location.hash = changed({ resource: field.value.trim() })));
  const search = html("input", { type: "search", placeholder: "Path, name or status" });
  const problems = html("input", { type: "checkbox" });
  const pause = html("input", { type: "checkbox" });
  const controls = [html("label", {}, "Resource", field), html("label", {}, "Search", search), html("label", {}, problems, "Problems only"), html("label", {}, pause, "Pause")];
  const toolbar = html("div", { class: "toolbar", role: "search", "aria-label": "Filters" }, ...controls);
  const content = html("div");
  main.append(heading("Live", "Requests and connections as they end. Only waypoints and gateways see requests."), toolbar, content);

  /** @type {import("./client.js").State<Live>} */
  let state = {};
  function render() {
    const text = (/** @type {LiveEvent} */ it) => [it.client.workload, it.server.workload, it.service, it.method, it.path, it.status, it.error].join(" ").toLowerCase();
    const events = state.data?.events.filter((event) => (!problems.checked || tone(event) !== "good") && text(event).includes(search.value.trim().toLowerCase()));
    const skipped = !!state.data?.skipped && html("p", { class: "more" }, `${state.data.skipped} more were above the rate limit. Select a resource to see all of its traffic.`);
    update(content, status(state, "the traffic"), events && (events.length > 0 ? section("Latest traffic", eventTable(events), skipped) : empty("Waiting for traffic")));
  }
  toolbar.addEventListener("input", render);
  poll({ name: "live", parameters: new URLSearchParams({ resource }), intervalMs: 1000, signal, isPaused: () => pause.checked }, (next) => {
    state = next;
    render();
  });
}

/** @type {(event: LiveEvent) => import("./page.js").Tone} */
function tone({ denied, event, status = 200, grpcStatus }) {
  if (denied) return "warning";
  if (event === "failed" || status === 0 || status >= 500) return "bad";
  return status >= 400 || grpcStatus ? "neutral" : "good";
}

/** @param {LiveEvent} event */
function result(event) {
  const parts = [event.denied ? "denied" : event.event, event.status, event.grpcStatus !== undefined && `gRPC ${event.grpcStatus}`];
  return [badge(tone(event), parts.filter(Boolean).join(" ") || "no response"), event.error && html("small", {}, event.error)];
}

/** @param {LiveEvent[]} events */
function eventTable(events) {
  const peer = (/** @type {LiveEvent["client"]} */ { namespace, workload, address }) => (namespace && workload ? peerLink({ namespace, workload, identity: null }) : address);
  const time = (/** @type {LiveEvent} */ event) => event.latencyMilliseconds ?? event.milliseconds;
  return table("Latest traffic", events, (event) => String(event.id), [
    { title: "Time", value: (event) => event.unixMilliseconds, cell: (event) => html("span", { class: "nowrap" }, new Date(event.unixMilliseconds).toLocaleTimeString()) },
    { title: "Source", cell: (event) => peer(event.client) },
    { title: "Destination", cell: (event) => peer(event.server) ?? event.service ?? event.authority },
    { title: "Request", cell: ({ method, path }) => (method ? html("code", {}, `${method} ${path}`) : html("span", { class: "muted" }, "connection")) },
    { title: "Result", cell: result },
    { title: "Time taken", numeric: true, value: time, cell: (event) => (time(event) === undefined ? "–" : duration(time(event) ?? 0)) },
  ]);
}

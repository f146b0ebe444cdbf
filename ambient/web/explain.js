// SPDX-License-Identifier: Apache-2.0
// The form for `ambient explain`. Its fields are in the URL, except the headers, which may hold credentials.

import { showAge } from "./age.js";
import { get } from "./client.js";
import { html, update } from "./dom.js";
import { current, link } from "./location.js";
import { empty, failure, heading, loading, section } from "./page.js";

const TONES = { allowed: "good", notAllowed: "bad", unknown: "warning" };

/** @type {import("./app.js").View} */
export function explainPage(main, signal) {
  const { parameters } = current();
  /** @type {(name: string, placeholder: string, required?: "") => HTMLInputElement} */
  const input = (name, placeholder, required) => html("input", { name, placeholder, required, value: parameters.get(name), autocomplete: "off", spellcheck: "false" });
  const [source, destination] = [input("source", "shop/deploy/web", ""), input("destination", "cart.shop:80", "")];
  const [method, path] = [input("method", "GET"), input("path", "/")];
  const headers = html("textarea", { name: "headers", rows: 2, placeholder: "x-user: alice", spellcheck: "false" }, parameters.has("host") && `host: ${parameters.get("host")}`);
  const gateway = input("gateway", "ingress/edge");
  const form = html(
    "form",
    { class: "card", "aria-label": "Explain" },
    field("Source", source, "NAMESPACE/POD, NAMESPACE/deploy/NAME, an address, or outside"),
    field("Destination", destination, "A URL; or a service, NAMESPACE/POD or an address, with :PORT, :PORT/tcp or :PORT/udp"),
    field("Method", method, "For a waypoint or gateway on the path"),
    field("Path", path, "With the query"),
    field("Headers", headers, "One NAME: VALUE on each line"),
    field("Gateway", gateway, "For an outside client, if several serve the host"),
    html("div", {}, html("button", { class: "primary" }, "Explain")),
  );
  const result = html("div", { "aria-live": "polite" }, empty("Enter a source and a destination", "No traffic is sent."));
  update(main, heading("Explain", "How a connection or request would be routed and authorized."), form, result);

  let pending = new AbortController();
  async function run() {
    pending.abort();
    pending = new AbortController();
    const cancelled = AbortSignal.any([signal, pending.signal]);
    const fields = Object.fromEntries([source, destination, method, path, gateway].map(({ name, value }) => [name, value.trim()]));
    history.replaceState(null, "", link("explain", fields));
    const query = new URLSearchParams(fields);
    for (const line of headers.value.split("\n")) if (line.trim()) query.append("header", line.trim());
    update(result, loading("Querying the proxies…"));
    const { data, error } = await get("explain", query, cancelled);
    if (cancelled.aborted) return;
    showAge(data && Date.now());
    update(result, ...(data ? explanation(data) : [failure(html("strong", {}, "Cannot explain this: "), html("span", { class: "prose" }, error))]));
  }
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    run();
  });
  if (source.value && destination.value) run();
}

/**
 * @param {string} label
 * @param {HTMLInputElement | HTMLTextAreaElement} control
 * @param {string} hint
 */
function field(label, control, hint) {
  control.id = control.name;
  control.setAttribute("aria-describedby", `${control.id}-hint`);
  return html("div", { class: `field ${control.name}` }, html("label", { for: control.id }, label), control, html("small", { id: `${control.id}-hint` }, hint));
}

/** @param {import("./api.d.ts").Explanation} explanation */
function explanation({ verdict, result, lines }) {
  const steps = lines.map(({ label, value, nested }) => html("div", { class: nested && "nested" }, html("dt", {}, label), html("dd", {}, value)));
  return [html("p", { class: `notice ${TONES[verdict]}` }, html("strong", {}, result)), section("Steps", html("dl", { class: "steps" }, ...steps))];
}

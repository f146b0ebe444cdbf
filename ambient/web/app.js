// SPDX-License-Identifier: Apache-2.0
// The entry point: shows the view that the URL names.

import { showAge } from "./age.js";
import { checksPage } from "./checks.js";
import { get } from "./client.js";
import { denialsPage } from "./denials.js";
import { html } from "./dom.js";
import { explainPage } from "./explain.js";
import { graphPage } from "./graph-page.js";
import { livePage } from "./live.js";
import { current, link } from "./location.js";
import { namespacesPage } from "./namespaces.js";
import { empty, heading } from "./page.js";
import { sortOnClick } from "./table.js";
import { workloadPage } from "./workload.js";

/**
 * Fills `main` and keeps it current until the signal aborts. A view that returns a function gets it called when its URL
 * parameters change; any other view is started again.
 * @typedef {(main: HTMLElement, signal: AbortSignal) => (() => void) | void} View
 */

/** @type {Map<string, {title: string, start: View}>} */
const VIEWS = new Map([
  ["graph", { title: "Service graph", start: graphPage }],
  ["namespaces", { title: "Namespaces", start: namespacesPage }],
  ["live", { title: "Live", start: livePage }],
  ["workload", { title: "Workload", start: workloadPage }],
  ["checks", { title: "Checks", start: checksPage }],
  ["denials", { title: "Denials", start: denialsPage }],
  ["explain", { title: "Explain", start: explainPage }],
]);

/** @type {{title: string, start: View}} */
const NOT_FOUND = {
  title: "Not found",
  start: (main) => main.append(heading("Not found"), empty("This page does not exist", html("a", { href: link("graph") }, "Go to the graph"))),
};

const main = /** @type {HTMLElement} */ (document.getElementById("main"));
/** @type {{view: string, stop: AbortController, refresh: (() => void) | void} | undefined} */
let shown;

function navigate() {
  const { view } = current();
  if (shown?.view === view && shown.refresh) return shown.refresh();
  const { title, start } = VIEWS.get(view) ?? NOT_FOUND;
  document.title = `${title} · Culvert`;
  for (const tab of document.querySelectorAll("nav a")) tab.ariaCurrent = tab.getAttribute("href") === link(view) ? "page" : null;
  main.replaceChildren();
  showAge(undefined);
  main.dataset.view = view;
  if (shown) {
    shown.stop.abort();
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  const stop = new AbortController();
  shown = { view, stop, refresh: start(main, stop.signal) };
}

// Following the link would replace the state in the URL.
document.getElementById("skip")?.addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
main.addEventListener("click", sortOnClick);
addEventListener("hashchange", navigate);
navigate();
get("about", new URLSearchParams(), new AbortController().signal).then(({ data }) => document.getElementById("context")?.append(html("strong", {}, data?.context)));

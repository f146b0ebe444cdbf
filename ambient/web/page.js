// SPDX-License-Identifier: Apache-2.0
// The parts that pages share: headings, lists, and the loading, empty and error states.

import { html } from "./dom.js";
import { count } from "./format.js";

/** @import {Child} from "./dom.js" */
/** @typedef {"good" | "warning" | "bad" | "plaintext" | "neutral"} Tone */

/**
 * @param {string} title
 * @param {Child[]} description
 */
export function heading(title, ...description) {
  return html("div", { class: "heading" }, html("h1", {}, title), html("p", {}, ...description));
}

/**
 * @param {string} title
 * @param {Child[]} children
 */
export function section(title, ...children) {
  return html("section", { class: "card", "aria-label": title, "data-key": title }, html("h2", {}, title), ...children);
}

/**
 * @param {Tone} tone
 * @param {string} text
 */
export function badge(tone, text) {
  return html("span", { class: `badge ${tone}` }, text);
}

/**
 * @param {string} title
 * @param {Child[]} advice
 */
export function empty(title, ...advice) {
  return html("div", { class: "empty" }, html("strong", {}, title), advice.length > 0 && html("p", {}, ...advice));
}

/** @param {string} text */
export function loading(text) {
  return html("div", { class: "empty loading", role: "status" }, text);
}

/** @param {Child[]} children */
export function failure(...children) {
  return html("div", { class: "notice bad", role: "alert", "data-key": "failure" }, ...children);
}

/**
 * What a polled page shows above its content: the progress of the first request, an error, and what could not be read.
 * @param {import("./client.js").State<object & {unread?: import("./api.d.ts").Unread[]}>} state
 * @param {string} subject
 */
export function status({ data, error }, subject) {
  const unread = data?.unread ?? [];
  return html(
    "div",
    { "data-key": "status" },
    !data && !error && loading(`Loading ${subject}…`),
    error && failure(html("strong", {}, data ? "This page is out of date. " : `Cannot load ${subject}. `), error, html("small", {}, "Retrying.")),
    unread.length > 0 &&
      html(
        "details",
        { class: "notice warning", "data-key": "unread" },
        html("summary", {}, `${count(unread.length, "source")} could not be read, so this page may be incomplete.`),
        html("ul", {}, ...unread.map(({ target, cause }) => html("li", {}, html("strong", {}, target), `: ${cause}`))),
      ),
  );
}

/**
 * A list of names and values, without the names that have no value.
 * @param {[string, Child][]} pairs
 */
export function facts(pairs) {
  return html("dl", {}, ...pairs.map(([name, value]) => value && html("div", { "data-key": name }, html("dt", {}, name), html("dd", {}, value))));
}

/** @param {Child[]} children */
export function lines(children) {
  return children.map((child) => child && html("div", {}, child));
}

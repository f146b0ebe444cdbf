// SPDX-License-Identifier: Apache-2.0
// The state in the URL: `#/VIEW?PARAMETERS`. Every view can be bookmarked and shared.

/** @typedef {Record<string, string | null | undefined>} Parameters */

export function current() {
  const [, view = "", query = ""] = /^#\/([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return { view: view || "graph", parameters: new URLSearchParams(query) };
}

/**
 * The query string of the parameters that have a value.
 * @param {Parameters} parameters
 */
export function query(parameters) {
  const pairs = Object.entries(parameters).flatMap(([name, value]) => (value ? [[name, value]] : []));
  return pairs.length > 0 ? `?${new URLSearchParams(pairs)}` : "";
}

/**
 * @param {string} view
 * @param {Parameters} parameters
 */
export function link(view, parameters = {}) {
  return `#/${view}${query(parameters)}`;
}

/**
 * A link to the current view with some parameters changed.
 * @param {Parameters} changes
 */
export function changed(changes) {
  const { view, parameters } = current();
  return link(view, { ...Object.fromEntries(parameters), ...changes });
}

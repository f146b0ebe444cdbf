// SPDX-License-Identifier: Apache-2.0
// Requests to the JSON API of `ambient dashboard`, and polling.

import { showAge } from "./age.js";

const REQUEST_TIMEOUT_MS = 60_000;

/**
 * @typedef {object} Responses
 * @property {import("./api.d.ts").Graph} graph
 * @property {import("./api.d.ts").Workload} workload
 * @property {import("./api.d.ts").Overview} overview
 * @property {import("./api.d.ts").Live} live
 * @property {import("./api.d.ts").About} about
 * @property {import("./api.d.ts").Check} check
 * @property {import("./api.d.ts").Denials} denials
 * @property {import("./api.d.ts").Explanation} explain
 */

/**
 * The last response, and the error of the last request. Neither is set while the first request is under way.
 * @template T
 * @typedef {{data?: T, error?: string}} State
 */

/**
 * @template {keyof Responses} K
 * @param {K} name
 * @param {URLSearchParams} parameters
 * @param {AbortSignal} signal
 * @returns {Promise<State<Responses[K]>>}
 */
export async function get(name, parameters, signal) {
  const timeout = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  try {
    const response = await fetch(`api/${name}${parameters.size > 0 ? `?${parameters}` : ""}`, { signal: AbortSignal.any([signal, timeout]) });
    const body = await response.json().catch(() => null);
    return response.ok && body ? { data: body } : { error: body?.error ?? `The response is invalid (HTTP status ${response.status}).` };
  } catch {
    if (timeout.aborted) return { error: `There was no response within ${REQUEST_TIMEOUT_MS / 1000} s.` };
    return { error: "The dashboard's server is not reachable. Check that the command is still running." };
  }
}

/**
 * Calls `show` at once and after each request, until the signal aborts. No request is sent while the tab is hidden.
 * @template {Exclude<keyof Responses, "about" | "explain">} K
 * @param {{name: K, parameters?: URLSearchParams, intervalMs: number, signal: AbortSignal, isPaused?: () => boolean}} request
 * @param {(state: State<Responses[K]>) => void} show
 */
export async function poll({ name, parameters = new URLSearchParams(), intervalMs, signal, isPaused }, show) {
  /** @type {State<Responses[K]>} */
  let state = {};
  show(state);
  while (!signal.aborted) {
    if (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true, signal }));
      continue;
    }
    const response = await get(name, parameters, signal);
    if (signal.aborted) return;
    if (!isPaused?.()) state = { data: state.data, ...response };
    show(state);
    showAge(state.data?.readAt);
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
  }
}

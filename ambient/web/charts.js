// SPDX-License-Identifier: Apache-2.0
// Line charts of the last 15 minutes.

import { html, svg } from "./dom.js";
import { duration, number } from "./format.js";
import { loading, section } from "./page.js";

/** @import {Point} from "./api.d.ts" */
/** @typedef {{name: string, key: Exclude<keyof Point, "time">, tone: string}} Series */

const MINUTES = 15;
/** Points further apart are not connected. */
const MAX_GAP_MS = 60_000;
const PLOT = { left: 56, right: 368, top: 10, bottom: 120 };

/** @param {{history: Point[], readAt: number}} data */
export function charts({ history, readAt }) {
  const title = `Last ${MINUTES} minutes`;
  if (history.length === 0) return section(title, loading("Measuring the first rates…"));
  const all = [
    chart("Requests per second", number, history, readAt, [
      { name: "all", key: "requests", tone: "accent" },
      { name: "failed", key: "failedRequests", tone: "bad" },
      { name: "denied", key: "deniedRequests", tone: "warning dashed" },
    ]),
    chart("Latency", duration, history, readAt, [
      { name: "p50", key: "p50", tone: "accent" },
      { name: "p99", key: "p99", tone: "neutral dashed" },
    ]),
    chart("New connections per second", number, history, readAt, [
      { name: "all", key: "connections", tone: "accent" },
      { name: "failed", key: "failedConnections", tone: "bad" },
      { name: "denied", key: "deniedConnections", tone: "warning dashed" },
    ]),
  ];
  return section(title, html("div", { class: "charts" }, ...all), html("p", { class: "more" }, "Inbound traffic, since the dashboard was opened."));
}

/**
 * @param {string} title
 * @param {(value: number) => string} format
 * @param {Point[]} points
 * @param {number} now
 * @param {Series[]} series
 */
function chart(title, format, points, now, series) {
  const highest = roundUp(Math.max(...series.flatMap(({ key }) => points.map((point) => point[key] ?? 0))));
  const x = (/** @type {number} */ age) => PLOT.right - Math.min(1, age / (MINUTES * 60_000)) * (PLOT.right - PLOT.left);
  const y = (/** @type {number} */ value) => PLOT.bottom - (value / highest) * (PLOT.bottom - PLOT.top);

  const levels = [0, highest / 2, highest].flatMap((value) => [
    svg("path", { class: "grid", d: `M${PLOT.left},${y(value)}H${PLOT.right}` }),
    svg("text", { class: "level", x: PLOT.left - 6, y: y(value) + 4 }, format(value)),
  ]);
  const times = [MINUTES, 10, 5, 0].map((age) => svg("text", { x: x(age * 60_000), y: PLOT.bottom + 16 }, age > 0 ? `−${age} min` : "now"));
  const lines = series.filter(({ key }, index) => index === 0 || points.some((point) => point[key])).map(({ key, tone }) => {
    const steps = points.map((point, index) => {
      const [value, previous] = [point[key], points[index - 1]];
      const continues = previous && previous[key] !== null && point.time - previous.time <= MAX_GAP_MS;
      return value === null ? "" : `${continues ? "L" : "M"}${x(now - point.time).toFixed(1)},${y(value).toFixed(1)}h0`;
    });
    return svg("g", { class: tone }, svg("path", { class: "line", d: steps.join("") }));
  });

  const latest = series.map(({ name, key, tone }) => {
    const value = points.at(-1)?.[key];
    return html("span", { class: `badge ${tone}` }, `${name} ${typeof value === "number" ? format(value) : "–"}`);
  });
  return html("figure", { "aria-label": title }, html("figcaption", {}, html("h3", {}, title), ...latest), svg("svg", { viewBox: "0 0 384 142", "aria-hidden": "true" }, ...levels, ...times, ...lines));
}

/**
 * To 1, 2 or 5 times a power of ten, and at least 1.
 * @param {number} value
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return power * ([1, 2, 5].find((factor) => power * factor >= value) ?? 10);
}

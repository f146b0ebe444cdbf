// SPDX-License-Identifier: Apache-2.0
// The findings of `ambient check`, the most serious first.

import { poll } from "./client.js";
import { html, update } from "./dom.js";
import { count } from "./format.js";
import { badge, empty, heading, section, status } from "./page.js";
import { table } from "./table.js";

const LEVELS = /** @type {const} */ (["failure", "warning", "ok"]);
const TONES = /** @type {const} */ ({ failure: "bad", warning: "warning", ok: "good" });

/** @type {import("./app.js").View} */
export function checksPage(main, signal) {
  poll({ name: "check", intervalMs: 15_000, signal }, (state) => {
    const title = heading("Checks", "The findings of ", html("code", {}, "ambient check"), ", repeated every 15 s.");
    update(main, title, status(state, "the checks"), ...(state.data ? results(state.data) : []));
  });
}

/** @param {import("./api.d.ts").Check} check */
function results({ findings }) {
  if (findings.length === 0) return [empty("There are no findings")];
  const groups = LEVELS.map((level) => findings.filter((finding) => finding.level === level));
  const [failures = 0, warnings = 0, passed = 0] = groups.map((group) => group.length);
  const tone = failures > 0 ? "bad" : warnings > 0 ? "warning" : "good";
  return [
    html("p", { class: `notice ${tone}`, role: "status" }, `${count(failures, "failure")}, ${count(warnings, "warning")}, ${passed} passed.`),
    section(
      "Findings",
      table("Findings", groups.flat(), ({ category, message }) => `${category} ${message}`, [
        { title: "Result", value: ({ level }) => LEVELS.indexOf(level), cell: ({ level }) => badge(TONES[level], level) },
        { title: "Category", cell: ({ category }) => html("span", { class: "nowrap" }, category) },
        { title: "Finding", cell: ({ message, code, fix }) => [html("span", { class: "prose" }, message), code && html("small", {}, `${code}. Fix: ${fix}.`)] },
      ]),
    ),
  ];
}

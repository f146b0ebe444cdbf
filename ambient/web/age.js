// SPDX-License-Identifier: Apache-2.0
// The age of the page's data, in the header. It keeps counting if no new data arrives.

import { age } from "./format.js";

const OLD_SECONDS = 45;

const element = /** @type {HTMLElement} */ (document.getElementById("age"));
/** @type {number | undefined} */
let shownReadAt;

/** @param {number | undefined} readAt */
export function showAge(readAt) {
  shownReadAt = readAt;
  const seconds = readAt === undefined ? 0 : Math.max(0, (Date.now() - readAt) / 1000);
  element.textContent = readAt === undefined ? "" : `Read ${age(seconds)}`;
  element.className = seconds >= OLD_SECONDS ? "badge warning" : "";
}

setInterval(() => showAge(shownReadAt), 1000);

// SPDX-License-Identifier: Apache-2.0
// Tables that sort by a click on a heading. The order outlasts refreshes.

import { html, update } from "./dom.js";

/** @import {Child} from "./dom.js" */

/**
 * A column sorts by its text, unless it has a `value`.
 * @template T
 * @typedef {{title: string, numeric?: boolean, cell: (row: T) => Child | Child[], value?: (row: T) => number | null | undefined}} Column
 */

/** @type {Map<string, {title: string, descending: boolean}>} By the table's label. */
const orders = new Map();
/** @type {Map<string, () => Element>} Builds each table again from its latest rows. */
const builders = new Map();
const collator = new Intl.Collator(undefined, { numeric: true });

/**
 * @template T
 * @param {string} label
 * @param {T[]} rows
 * @param {(row: T) => string} key Identifies a row across refreshes.
 * @param {Column<T>[]} columns
 * @param {number} limit The number of rows that are shown.
 */
export function table(label, rows, key, columns, limit = Infinity) {
  const build = () => {
    const order = orders.get(label);
    const sortedBy = columns.find((column) => column.title === order?.title);
    const head = columns.map((column) => {
      const direction = column === sortedBy && (order?.descending ? "descending" : "ascending");
      return html("th", { scope: "col", class: column.numeric && "numeric", "aria-sort": direction }, html("button", { type: "button" }, column.title));
    });

    const shown = (sortedBy ? sorted(rows, sortedBy, order?.descending ? -1 : 1) : rows).slice(0, limit);
    const body = shown.map((row) => html("tr", { "data-key": key(row) }, ...columns.map((column) => cell(column, row))));
    return html("table", { "aria-label": label }, html("thead", {}, html("tr", {}, ...head)), html("tbody", {}, ...body));
  };
  builders.set(label, build);
  return html("div", { class: "scroll" }, build());
}

/** @type {<T>(column: Column<T>, row: T) => Element} */
function cell(column, row) {
  return html("td", { class: column.numeric && "numeric" }, ...[column.cell(row)].flat());
}

/** @type {<T>(rows: T[], column: Column<T>, sign: number) => T[]} */
function sorted(rows, column, sign) {
  const keyed = rows.map((row) => ({ row, value: column.value?.(row) ?? NaN, text: column.value ? "" : (cell(column, row).textContent ?? "") }));
  // A row without a value is last in both directions.
  keyed.sort((a, b) => Number(isNaN(a.value)) - Number(isNaN(b.value)) || sign * (a.value - b.value || collator.compare(a.text, b.text)));
  return keyed.map(({ row }) => row);
}

/**
 * For all clicks in the page, because a refresh does not copy event listeners.
 * @param {Event} event
 */
export function sortOnClick({ target }) {
  const heading = target instanceof HTMLButtonElement ? target.closest("th") : null;
  const element = heading?.closest("table");
  const label = element?.getAttribute("aria-label");
  if (!heading || !element?.parentElement || !label) return;
  const direction = heading.getAttribute("aria-sort");
  orders.set(label, { title: heading.textContent ?? "", descending: direction ? direction === "ascending" : heading.classList.contains("numeric") });
  update(element.parentElement, builders.get(label)?.());
}

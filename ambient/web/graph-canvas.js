// SPDX-License-Identifier: Apache-2.0
// The interactive drawing: pan, zoom, selection and keyboard navigation. It is one tab stop; the arrow keys move within it.

import { html, svg, update } from "./dom.js";
import { arrange } from "./graph-layout.js";
import { arrowShape, legend, markers, nodeShape } from "./graph-shapes.js";

/** @import {Layout, Point} from "./graph-layout.js" */

const [MIN_SCALE, MAX_FIT_SCALE, MAX_SCALE] = [0.1, 1.15, 3];
const DRAG_THRESHOLD = 4;
/** @type {Record<string, Point>} */
const DIRECTIONS = { ArrowLeft: { x: -1, y: 0 }, ArrowRight: { x: 1, y: 0 }, ArrowUp: { x: 0, y: -1 }, ArrowDown: { x: 0, y: 1 } };

export class Canvas {
  #content = svg("g", { class: "content" });
  #svg = svg("svg", { role: "group", "aria-label": "Service graph", "aria-describedby": "graph-keys" }, markers(), this.#content);
  /** @type {Layout} */
  #layout = { width: 0, height: 0, nodes: new Map(), edges: new Map() };
  /** The nodes and arrows that the layout was made for. */
  #topology = "";
  #view = { x: 0, y: 0, scale: 1 };
  /** False once the user has panned or zoomed. */
  #fitted = true;
  /** @type {(Point & {id: string})[]} What the arrow keys visit, column by column. */
  #stops = [];
  #tabStop = "";

  /** @param {(id: string | null) => void} select */
  constructor(select) {
    /** @type {(text: string, label: string, action: () => void) => Element} */
    const button = (text, label, action) => {
      const element = html("button", { type: "button", "aria-label": label, title: label }, text);
      element.addEventListener("click", action);
      return element;
    };
    this.element = html(
      "div",
      { class: "card canvas" },
      this.#svg,
      html(
        "div",
        { class: "zoom" },
        button("+", "Zoom in", () => this.#zoom(1.25)),
        button("−", "Zoom out", () => this.#zoom(0.8)),
        button("Fit", "Fit to window", () => this.fit()),
      ),
      html("p", { id: "graph-keys" }, "Arrow keys move, Enter selects, Escape clears, Shift and arrow keys pan, + and − zoom, 0 fits."),
      legend(),
    );
    new ResizeObserver(() => this.#fitted && this.fit()).observe(this.#svg);
    this.#handlePointer(select);
    this.#svg.addEventListener("keydown", (event) => this.#handleKey(event, select));
    // Chromium makes an SVG element a tab stop if it has a focus listener, so this one is on the container.
    this.element.addEventListener("focusin", (event) => this.#focused(event.target));
  }

  /**
   * @param {import("./graph-model.js").Drawing} drawing
   * @param {string} selected
   * @param {number} windowSeconds
   */
  show(drawing, selected, windowSeconds) {
    const items = [...drawing.arrows, ...drawing.nodes];
    const topology = JSON.stringify(items.map((item) => item.id));
    if (topology !== this.#topology) {
      this.#topology = topology;
      this.#layout = arrange(drawing);
      const labels = drawing.arrows.flatMap(({ id }) => {
        const label = this.#layout.edges.get(id)?.label;
        return label ? [{ id, ...label }] : [];
      });
      this.#stops = [...[...this.#layout.nodes].map(([id, { x, y }]) => ({ id, x, y })), ...labels].sort((a, b) => a.x - b.x || a.y - b.y);
      if (this.#fitted) this.fit();
    }
    if (!items.some((item) => item.id === this.#tabStop)) this.#tabStop = this.#stops[0]?.id ?? "";
    const chosen = items.find((item) => item.id === selected);
    const shapes = items.map((item) => {
      const [box, route] = [this.#layout.nodes.get(item.id), this.#layout.edges.get(item.id)];
      const shape = "kind" in item ? box && nodeShape(item, box, windowSeconds) : route && arrowShape(item, route, windowSeconds);
      shape?.setAttribute("data-key", item.id);
      shape?.setAttribute("role", "button");
      shape?.setAttribute("tabindex", item.id === this.#tabStop ? "0" : "-1");
      shape?.setAttribute("aria-pressed", String(item === chosen));
      if (chosen && item !== chosen && ![...item.edges].some((edge) => chosen.edges.has(edge))) shape?.classList.add("unrelated");
      return shape;
    });
    update(this.#content, ...shapes);
  }

  fit() {
    const { width, height } = this.#svg.getBoundingClientRect();
    const scale = Math.max(MIN_SCALE, Math.min(MAX_FIT_SCALE, width / (this.#layout.width || 1), height / (this.#layout.height || 1)));
    this.#move((width - this.#layout.width * scale) / 2, (height - this.#layout.height * scale) / 2, scale);
    this.#fitted = true;
  }

  /** Moves the keyboard focus to the node or arrow that had it last. */
  focus() {
    /** @type {SVGElement | null} */ (this.#content.querySelector('[tabindex="0"]'))?.focus();
  }

  /** @type {(x: number, y: number, scale?: number) => void} */
  #move(x, y, scale = this.#view.scale) {
    this.#view = { x, y, scale };
    this.#fitted = false;
    this.#content.setAttribute("transform", `translate(${x},${y}) scale(${scale})`);
  }

  /**
   * @param {number} factor
   * @param {Point} [pointer] The point of the window that stays in place; by default, the drawing's centre.
   */
  #zoom(factor, pointer) {
    const frame = this.#svg.getBoundingClientRect();
    const [x, y] = pointer ? [pointer.x - frame.x, pointer.y - frame.y] : [frame.width / 2, frame.height / 2];
    const scale = Math.max(MIN_SCALE, Math.min(MAX_SCALE, this.#view.scale * factor));
    const change = scale / this.#view.scale;
    this.#move(x - (x - this.#view.x) * change, y - (y - this.#view.y) * change, scale);
  }

  /** @param {(id: string | null) => void} select */
  #handlePointer(select) {
    /** @type {{pointer: Point, view: Point, moved: boolean} | null} */
    let drag = null;
    this.#svg.addEventListener("pointerdown", ({ x, y }) => (drag = { pointer: { x, y }, view: this.#view, moved: false }));
    this.#svg.addEventListener("pointermove", (event) => {
      if (!drag || event.buttons !== 1) return;
      const [dx, dy] = [event.x - drag.pointer.x, event.y - drag.pointer.y];
      drag.moved ||= Math.hypot(dx, dy) > DRAG_THRESHOLD;
      if (!drag.moved) return;
      this.#svg.setPointerCapture(event.pointerId);
      this.#move(drag.view.x + dx, drag.view.y + dy);
    });
    this.#svg.addEventListener("click", (event) => {
      if (!drag?.moved) select(itemId(event.target));
      drag = null;
    });
    this.#svg.addEventListener("wheel", (event) => {
      event.preventDefault();
      this.#zoom(Math.exp(-event.deltaY / 500), event);
    }, { passive: false });
  }

  /**
   * @param {KeyboardEvent} event
   * @param {(id: string | null) => void} select
   */
  #handleKey(event, select) {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const direction = DIRECTIONS[event.key];
    if (direction && event.shiftKey) this.#move(this.#view.x - direction.x * 80, this.#view.y - direction.y * 80);
    else if (direction) this.#step(direction);
    else if (event.key === "Enter" || event.key === " ") select(itemId(event.target));
    else if (event.key === "+" || event.key === "=") this.#zoom(1.25);
    else if (event.key === "-") this.#zoom(0.8);
    else if (event.key === "0") this.fit();
    else return;
    event.preventDefault();
  }

  /**
   * Up and down go through all stops in order. Left and right go to the nearest stop on that side.
   * @param {Point} direction
   */
  #step(direction) {
    const index = this.#stops.findIndex((stop) => stop.id === this.#tabStop);
    const from = this.#stops[index] ?? { x: 0, y: 0 };
    const distance = (/** @type {Point} */ stop) => Math.abs(stop.x - from.x) + 2 * Math.abs(stop.y - from.y);
    const beside = this.#stops.filter((stop) => (stop.x - from.x) * direction.x > 0).sort((a, b) => distance(a) - distance(b));
    const next = direction.y ? this.#stops[index + direction.y] : beside[0];
    const element = [...this.#content.children].find((child) => itemId(child) === next?.id);
    if (element instanceof SVGElement) element.focus({ preventScroll: true });
  }

  /**
   * Makes the element the tab stop, and pans to it if the keyboard has reached it outside the visible area.
   * @param {EventTarget | null} element
   */
  #focused(element) {
    const id = itemId(element);
    if (!id || !(element instanceof Element)) return;
    this.#content.querySelector('[tabindex="0"]')?.setAttribute("tabindex", "-1");
    element.setAttribute("tabindex", "0");
    this.#tabStop = id;
    const stop = this.#stops.find((candidate) => candidate.id === id);
    if (!stop || !element.matches(":focus-visible")) return;
    const { width, height } = this.#svg.getBoundingClientRect();
    const { x, y, scale } = this.#view;
    const inside = Math.abs(x + stop.x * scale - width / 2) < width / 2 - 60 * scale && Math.abs(y + stop.y * scale - height / 2) < height / 2 - 20 * scale;
    if (!inside) this.#move(width / 2 - stop.x * scale, height / 2 - stop.y * scale);
  }
}

/** @param {EventTarget | null} target */
function itemId(target) {
  return (target instanceof Element && target.closest(".node, .arrow")?.getAttribute("data-key")) || null;
}

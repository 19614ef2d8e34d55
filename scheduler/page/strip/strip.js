// The strip of regions: its selection and zoom, by pointer and keyboard. To a screen reader it is a slider whose value
// describes the selected region.

import { byId, patch } from "../dom.js";
import { byteRate, count, mebibytes, plural } from "../format.js";
import { COLOURINGS, CONDITION_NAMES, marksLegend } from "./colours.js";
import { paint, shareAt } from "./paint.js";
import { View } from "./view.js";

/** A pointer that moves further than this many pixels drags instead of clicking. */
const DRAG_MIN = 4;
/** The most regions in view after following a link to one, so that it can be told from its neighbours. */
const VISIT_LENGTH_MAX = 64;

export class Strip {
  /** The id of the selected region, or null. Positions shift when regions split; ids do not. */
  selected = null;
  #canvas = byId("strip");
  #view = new View();
  #regions = null;
  #stores = [];
  /** While a pointer is down: where, and the view's first position then. */
  #grip = null;
  #onSelect;

  constructor(onSelect) {
    this.#onSelect = onSelect;
    this.#listenToPointer();
    this.#canvas.addEventListener("keydown", (event) => this.#press(event));
    byId("colouring").addEventListener("change", () => this.#draw());
    byId("zoom-in").addEventListener("click", () => this.#zoom(2));
    byId("zoom-out").addEventListener("click", () => this.#zoom(1 / 2));
    byId("zoom-all").addEventListener("click", () => this.#zoom(0));
    addEventListener("resize", () => this.#draw());
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.#draw());
  }

  update(regions, stores) {
    // Regions may have split to the left of the view, which must stay where it is.
    const first = regions.id.indexOf(this.#regions?.id[this.#view.first]);
    [this.#regions, this.#stores, this.#view.total] = [regions, stores, regions.id.length];
    this.#view.show(first < 0 ? this.#view.first : first);
    this.#draw();
  }

  /** Selects a region by its id, or none, and moves the focus to the strip. */
  visit(id) {
    const position = this.#regions.id.indexOf(id);
    if (position >= 0 && this.#view.length > VISIT_LENGTH_MAX) {
      this.#view.show(position - VISIT_LENGTH_MAX / 2, VISIT_LENGTH_MAX);
    }
    this.#select(id);
    this.#canvas.focus();
  }

  get #position() {
    return this.#regions.id.indexOf(this.selected);
  }

  #select(id) {
    this.selected = id;
    if (this.#position >= 0) this.#view.reveal(this.#position);
    this.#draw();
    this.#onSelect();
  }

  /** Zooms around `position`, else around the selection if it is in view, else around the middle. */
  #zoom(factor, position) {
    const view = this.#view;
    position ??= view.contains(this.#position) ? this.#position : view.first + Math.floor(view.length / 2);
    if (factor === 0) view.show(0, null);
    else view.zoom(factor, position);
    if (view.length === 1) this.#select(this.#regions.id[view.first]);
    else this.#draw();
  }

  #press(event) {
    const [view, position] = [this.#view, this.#position];
    const go = (to) => this.#select(this.#regions.id[Math.max(0, Math.min(to, view.total - 1))]);
    const step = (by) => go(position < 0 ? view.first : position + by);
    const action = {
      ArrowLeft: () => step(-1),
      ArrowRight: () => step(1),
      PageDown: () => step(-Math.ceil(view.length / 10)),
      PageUp: () => step(Math.ceil(view.length / 10)),
      Home: () => go(0),
      End: () => go(view.total - 1),
      Escape: () => this.#select(null),
      "+": () => this.#zoom(2),
      "=": () => this.#zoom(2),
      "-": () => this.#zoom(1 / 2),
      0: () => this.#zoom(0),
    }[event.key];
    if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    action();
  }

  #listenToPointer() {
    const [canvas, view] = [this.#canvas, this.#view];
    const share = (event) => shareAt(canvas, event.clientX);
    const under = (event) =>
      view.first + Math.max(0, Math.min(Math.floor(share(event) * view.length), view.length - 1));
    canvas.addEventListener("pointerdown", (event) => {
      this.#grip = { x: event.clientX, share: share(event), first: view.first, isDrag: false };
      canvas.setPointerCapture(event.pointerId);
    });
    canvas.addEventListener("pointermove", (event) => {
      const grip = this.#grip;
      canvas.title = this.#describe(under(event));
      if (!grip || !(grip.isDrag ||= Math.abs(event.clientX - grip.x) > DRAG_MIN)) return;
      view.show(grip.first + (grip.share - share(event)) * view.length);
      this.#draw();
    });
    canvas.addEventListener("pointerup", (event) => {
      if (this.#grip?.isDrag === false) this.#select(this.#regions.id[under(event)]);
    });
    canvas.addEventListener("lostpointercapture", () => (this.#grip = null));
    canvas.addEventListener("dblclick", (event) => this.#zoom(4, under(event)));
    // A pinch on a touchpad arrives as a wheel with Ctrl. The wheel alone must keep scrolling the page.
    canvas.addEventListener("wheel", (event) => {
      if (!event.ctrlKey) return;
      event.preventDefault();
      this.#zoom(event.deltaY < 0 ? 1.25 : 0.8, under(event));
    }, { passive: false });
  }

  #describe(position) {
    const { id, leader, size_mib, rate, condition, conditions } = this.#regions;
    return [
      `Region ${id[position]}`,
      CONDITION_NAMES[conditions[condition[position]]],
      leader[position] > 0 && `led by store ${leader[position]}`,
      mebibytes(size_mib[position]),
      byteRate(rate[position]),
    ].filter(Boolean).join(", ");
  }

  #draw() {
    const [regions, stores, view, canvas] = [this.#regions, this.#stores, this.#view, this.#canvas];
    if (view.total === 0) return;
    const colouring = COLOURINGS[byId("colouring").querySelector(":checked").value](regions, stores);
    const position = this.#position;
    paint(canvas, { regions, stores, view, colouring, position });
    patch(byId("legend"), colouring.legend, marksLegend(regions));
    const part = `${count(view.first + 1)} to ${count(view.first + view.length)} of `;
    patch(byId("strip-caption"), `${view.length < view.total ? part : ""}${plural(view.total, "region")}`);
    canvas.ariaValueMax = view.total;
    canvas.ariaValueNow = Math.max(0, position) + 1;
    canvas.ariaValueText = position < 0 ? "No region is selected" : this.#describe(position);
  }
}

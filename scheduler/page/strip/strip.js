// The strip of regions: its selection and zoom, by pointer and keyboard. To a screen reader it is a slider whose value
// describes the selected region.

import { byId, patch } from "../dom.js";
import { byteRate, count, mebibytes, plural } from "../format.js";
import { COLOURINGS, CONDITION_NAMES, marksLegend } from "./colours.js";
import { paint, shareAt } from "./paint.js";
import { Regions } from "./regions.js";
import { View } from "./view.js";

/** A pointer that moves further than this many pixels drags instead of clicking. */
const DRAG_MIN = 4;
/** The most regions in view after following a link to one, so that it can be told from its neighbours. */
const VISIT_LENGTH_MAX = 64;

export class Strip {
  /** The id of the selected region, or null. Positions shift when regions split; ids do not. */
  selected = null;
  /** The position of the selected region, or -1. In a large cluster, it or the id may have to be looked up first. */
  #position = -1;
  /** Whether to zoom in on the selected region once its position is known. */
  #isVisiting = false;
  #canvas = byId("strip");
  #view = new View();
  #regions = null;
  #stores = [];
  /** While a pointer is down: where, and the view's first position then. */
  #grip = null;
  /** The path from which the regions were last requested. */
  #requestedPath = null;
  #isFollowing = false;
  #get;
  #onSelect;

  /** `get` fetches a path under /page. */
  constructor(get, onSelect) {
    this.#get = get;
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

  get isEmpty() {
    return this.#view.total === 0;
  }

  /** Fetches the regions that the view needs. */
  async load() {
    const path = this.#requestedPath = this.#path;
    const regions = new Regions(await this.#get(path));
    // The reader may have moved on meanwhile.
    if (path !== this.#path) return;

    // Regions may have split to the left of the view, which must stay where it is.
    const view = this.#view;
    const first = regions.positionOf(this.#idAt(view.first));
    [this.#regions, view.total] = [regions, regions.total];
    view.show(first < 0 ? view.first : first);

    const wasUnknown = this.selected === null && this.#position >= 0;
    if (wasUnknown) this.selected = regions.selected?.id ?? null;
    this.#position = regions.positionOf(this.selected);
    if (this.#isVisiting) this.#zoomToSelection();
    if (wasUnknown) this.#onSelect();
  }

  update(stores) {
    this.#stores = stores;
    this.#draw();
  }

  /** Selects a region by its id, or none, and moves the focus to the strip. */
  visit(id) {
    this.#select(id, this.#regions.positionOf(id));
    this.#zoomToSelection();
    this.#isVisiting = id !== null && this.#position < 0;
    this.#draw();
    this.#canvas.focus();
  }

  #zoomToSelection() {
    this.#isVisiting = false;
    if (this.#position < 0) return;
    if (this.#view.length > VISIT_LENGTH_MAX) this.#view.show(this.#position - VISIT_LENGTH_MAX / 2, VISIT_LENGTH_MAX);
    this.#view.reveal(this.#position);
  }

  /** The request for the selection and the view, with a margin on both sides for dragging and zooming out. */
  get #path() {
    if (!this.#regions || this.#regions.isComplete) return "regions";
    const { first, length } = this.#view;
    const query = new URLSearchParams({ from: Math.max(0, first - length) + 1, count: 3 * length });
    if (this.selected !== null) query.set("region", this.selected);
    else if (this.#position >= 0) query.set("at", this.#position + 1);
    return `regions?${query}`;
  }

  /** Loads what a changed view or selection needs, with one request at a time. */
  async #followView() {
    if (this.#isFollowing || this.#path === this.#requestedPath) return;
    this.#isFollowing = true;
    // The next poll tries again, and reports a failure.
    await this.load().catch(() => {});
    this.#isFollowing = false;
    this.#draw();
  }

  #idAt(position) {
    return this.#regions?.id[this.#regions.indexAt(position)] ?? null;
  }

  #selectAt(position) {
    this.#select(position === this.#position ? this.selected : this.#idAt(position), position);
  }

  #select(id, position) {
    [this.selected, this.#position, this.#isVisiting] = [id, position, false];
    if (position >= 0) this.#view.reveal(position);
    this.#draw();
    // The previous region stays on display while the id is looked up.
    if (id !== null || position < 0) this.#onSelect();
  }

  /** Zooms around `position`, else around the selection if it is in view, else around the middle. */
  #zoom(factor, position) {
    const view = this.#view;
    position ??= view.contains(this.#position) ? this.#position : view.first + Math.floor(view.length / 2);
    if (factor === 0) view.show(0, null);
    else view.zoom(factor, position);
    if (view.length === 1) this.#selectAt(view.first);
    else this.#draw();
  }

  #press(event) {
    const [view, position] = [this.#view, this.#position];
    const go = (to) => this.#selectAt(Math.max(0, Math.min(to, view.total - 1)));
    const step = (by) => go(position < 0 ? view.first : position + by);
    const action = {
      ArrowLeft: () => step(-1),
      ArrowRight: () => step(1),
      PageDown: () => step(-Math.ceil(view.length / 10)),
      PageUp: () => step(Math.ceil(view.length / 10)),
      Home: () => go(0),
      End: () => go(view.total - 1),
      Escape: () => this.#select(null, -1),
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
      if (this.#grip?.isDrag === false) this.#selectAt(under(event));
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
    const { id, leader, size_mib, rate, condition, conditions, total } = this.#regions;
    const index = this.#regions.indexAt(position);
    if (index < 0) return `Position ${count(position + 1)} of ${plural(total, "region")}`;
    return [
      `Region ${id[index]}`,
      CONDITION_NAMES[conditions[condition[index]]],
      leader[index] > 0 && `led by store ${leader[index]}`,
      mebibytes(size_mib[index]),
      byteRate(rate[index]),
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
    this.#followView();
  }
}

// Paints the strip. From the top: marks for regions that are not well, the coloured regions, a lane of replicas for
// each store, and the place of the view in the whole. Regions too narrow to see share a cell, so the number of shapes
// depends only on the width.

import { hueOf } from "../parts.js";
import { tally, worst } from "./colours.js";

/** Lengths in CSS pixels. */
const CELL_MIN = 5;
const LABELS = 62;
const MARKS = 9;
const STRIP = 60;
const LANE = 17;
const FOOT = 12;
/** With more stores than this, there are no lanes. */
const LANES_MAX = 16;
/** The strength of a replica that does not lead. */
const FOLLOWER = 0.22;

/** Returns the share of the strip's width that lies left of a pointer. */
export function shareAt(canvas, clientX) {
  const { left, width } = canvas.getBoundingClientRect();
  return (clientX - left - LABELS) / (width - LABELS - 2);
}

export function paint(canvas, { regions, stores, view, colouring, position }) {
  const lanes = stores.length <= LANES_MAX ? stores : [];
  const laneTop = (index) => MARKS + STRIP + 8 + index * LANE;
  const bottom = laneTop(lanes.length) - 4;
  const brush = new Brush(canvas, bottom + FOOT);
  const width = canvas.clientWidth - LABELS - 2;
  const cells = Math.min(view.length, Math.floor(width / CELL_MIN));
  // Gaps separate regions, so there are none between shared cells.
  const gap = cells < view.length ? 0 : width / cells > 16 ? 3 : 1;
  // Either every cell has its number, or none.
  const fits = (id) => brush.tagWidth(id) + 2 <= Math.floor(width / cells) - gap;
  const hasTags = cells === view.length && regions.step === 1 &&
    regions.id.slice(...regions.entries(view.first, view.first + cells)).every(fits);

  brush.text("Regions", "quiet", 0, MARKS + STRIP / 2);
  lanes.forEach(({ id }, index) => brush.text(`Store ${id}`, "quiet", 0, laneTop(index) + 7, "left", LABELS - 4));
  for (let cell = 0; cell < cells; cell++) {
    const [from, to] = [cell, cell + 1].map((edge) => view.first + Math.floor(edge * view.length / cells));
    const [x, right] = [cell, cell + 1].map((edge) => LABELS + Math.round(edge * width / cells));
    const breadth = right - x - gap;
    const [start, end] = regions.entries(from, to);
    if (start === end) continue;

    const condition = worst(regions, start, end);
    if (condition !== "well") brush.box(`state-${condition}`, x, 0, breadth, MARKS - 4);
    paintBands(brush, colouring.bands(start, end), x, breadth);
    if (hasTags) brush.tag(regions.id[start], x + breadth / 2, MARKS + STRIP / 2);

    const [led, held] = [tally(regions.leader, start, end), holdings(regions, start, end)];
    lanes.forEach(({ id, silent_seconds }, index) => {
      if (!held.has(id)) return;
      const leaders = led.get(id) ?? 0;
      // In a large cluster, a store has only a small share of a cell. The root keeps it visible.
      const strength = Math.sqrt((leaders + FOLLOWER ** 2 * (held.get(id) - leaders)) / (end - start));
      const tone = silent_seconds === null ? hueOf(stores, id) : "state-leaderless";
      if (silent_seconds !== null && breadth > 4) brush.outline(tone, x + 0.5, laneTop(index) + 0.5, breadth - 1, LANE - 5);
      else brush.box(tone, x, laneTop(index), breadth, LANE - 4, strength);
    });
    if (position >= from && position < to) brush.outline("text", x - 1, MARKS - 1, breadth + 2, bottom - MARKS + 2, 2);
  }
  if (view.length < view.total) {
    const length = Math.max(6, width * view.length / view.total);
    brush.box("inset", LABELS, bottom + 8, width, 4);
    brush.box("quiet", LABELS + (width - length) * view.first / (view.total - view.length), bottom + 8, length, 4);
  }
}

function paintBands(brush, bands, x, breadth) {
  brush.box("inset", x, MARKS, breadth, STRIP);
  let y = MARKS;
  for (const { tone, share = 1, strength = 1 } of bands) {
    brush.box(tone, x, y, breadth, share * STRIP, strength);
    y += share * STRIP;
  }
}

/** Returns how many of these regions each store has a replica of. */
function holdings(regions, start, end) {
  const held = new Map();
  for (const [placement, count] of tally(regions.placement, start, end)) {
    for (const id of regions.placements[placement]) held.set(id, (held.get(id) ?? 0) + count);
  }
  return held;
}

/** Draws on a cleared canvas, in CSS pixels and in the colours of theme.css. */
class Brush {
  #colours = new Map();

  constructor(canvas, height) {
    canvas.style.height = `${height}px`;
    [canvas.width, canvas.height] = [canvas.clientWidth, height].map((length) => Math.round(length * devicePixelRatio));
    this.style = getComputedStyle(canvas);
    this.context = canvas.getContext("2d");
    this.context.scale(devicePixelRatio, devicePixelRatio);
    this.context.font = `11px ${this.style.fontFamily}`;
    this.context.textBaseline = "middle";
  }

  box(tone, x, y, width, height, strength = 1) {
    this.#use(tone, strength);
    if (width < 2 * CELL_MIN) return this.context.fillRect(x, y, width, height);
    this.context.roundRect(x, y, width, height, 4);
    this.context.fill();
  }

  outline(tone, x, y, width, height, thickness = 1) {
    this.#use(tone);
    this.context.lineWidth = thickness;
    this.context.roundRect(x, y, width, height, Math.min(4, width / 5));
    this.context.stroke();
  }

  text(text, tone, x, y, align = "left", widthMax = undefined) {
    this.#use(tone);
    this.context.textAlign = align;
    this.context.fillText(text, x, y, widthMax);
  }

  tagWidth(text) {
    return this.context.measureText(text).width + 5;
  }

  /** Writes on a backing that is legible over any colour. */
  tag(text, x, y) {
    const width = this.tagWidth(text);
    this.box("card", x - width / 2, y - 8, width, 16, 0.85);
    this.text(text, "text", x, y + 0.5, "center");
  }

  #use(tone, strength = 1) {
    if (!this.#colours.has(tone)) this.#colours.set(tone, this.style.getPropertyValue(`--${tone}`));
    this.context.fillStyle = this.context.strokeStyle = this.#colours.get(tone);
    this.context.globalAlpha = strength;
    this.context.beginPath();
  }
}

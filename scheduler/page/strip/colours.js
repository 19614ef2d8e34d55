// The four ways to colour regions. Each has a legend, and returns the bands that fill the cell for the entries from
// `start` to `end`: `{ tone, share, strength }`. A cell of many regions shows their extreme, so that none is hidden.

import { h } from "../dom.js";
import { byteRate, capitalised, count, mebibytes } from "../format.js";
import { dot, hueOf, storeName } from "../parts.js";

/** The most stores in the legend. Their colours repeat long before. */
const LEGEND_STORES_MAX = 16;

export const CONDITION_NAMES = {
  well: "healthy",
  changing: "being changed",
  unreported: "not reported",
  degraded: "lacks a replica",
  leaderless: "no leader",
};

export const COLOURINGS = {
  leader(regions, stores) {
    const tones = new Map(stores.map(({ id }) => [id, hueOf(stores, id)]));
    return {
      legend: stores.slice(0, LEGEND_STORES_MAX).map((store) => h("li", dot(tones.get(store.id)), storeName(store))),
      bands: (start, end) => [...tally(regions.leader, start, end)]
        .sort(([one], [other]) => one - other)
        .map(([id, led]) => ({ tone: tones.get(id) ?? "state-unreported", share: led / (end - start) })),
    };
  },

  size: (regions) => ramp("size", regions.size_mib, 1, mebibytes),

  // The scale reaches at least the hot rate, so that an idle cluster looks cold.
  heat: (regions) => ramp("heat", regions.rate, regions.hot_rate, byteRate),

  // The legend of the marks names the other conditions.
  state: (regions) => ({
    legend: h("li", dot("state-well"), "Healthy"),
    bands: (start, end) => [{ tone: `state-${worst(regions, start, end)}` }],
  }),
};

/** Returns the legend of the marks above the strip, with the number of regions that have each. */
export function marksLegend(regions) {
  const counts = regions.condition_counts;
  return regions.conditions.map((name, index) => name !== "well" && counts[index] > 0 &&
    h("li", dot(`mark.state-${name}`), `${capitalised(CONDITION_NAMES[name])}: ${count(counts[index])}`));
}

function ramp(tone, column, topMin, format) {
  const top = Math.max(topMin, highest(column, 0, column.length));
  return {
    legend: h("li", "0", h(`span.ramp.${tone}`), format(top)),
    bands: (start, end) => [{ tone, strength: highest(column, start, end) / top }],
  };
}

/** Returns the worst condition among these regions. */
export const worst = (regions, start, end) => regions.conditions[highest(regions.condition, start, end)];

function highest(column, start, end) {
  let found = 0;
  for (let index = start; index < end; index++) found = Math.max(found, column[index]);
  return found;
}

/** Returns how often each value occurs in a part of a column. */
export function tally(column, start, end) {
  const counts = new Map();
  for (let index = start; index < end; index++) counts.set(column[index], (counts.get(column[index]) ?? 0) + 1);
  return counts;
}

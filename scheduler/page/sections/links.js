// The round trips between stores, or between groups of stores in a large cluster.

import { h } from "../dom.js";
import { count, micros } from "../format.js";
import { note, pill, storeName, table } from "../parts.js";

const TONES = { lossy: "warning", slow: "warning", "one-way": "fault", broken: "fault" };

export const links = {
  id: "links",
  title: "Network",
  isWide: true,
  // During an upgrade, the leader may be of a release that sends no links.
  render: ({ overview: { links, stores } }) => links?.cells.flat().some((cell) => cell.count > 0)
    ? h("div.card.stack", matrix(links), links.worst.length > 0 && worstLinks(links.worst, stores))
    : note("No round trips yet. Stores measure them once they share a region."),
};

const matrix = ({ groups, cells, worst }) =>
  table("Round trips between stores", [worst.length > 0 ? "Median round trip" : "Round trip", ...groups],
    cells.map((row, index) => [h("b", groups[index]), ...row.map(describe)]));

function worstLinks(worst, stores) {
  const name = (id) => storeName(stores.find((store) => store.id === id) ?? { id });
  return table("Worst links", ["Worst links", "Round trip"],
    worst.map((link) => [link.stores.map(name).join(" and "), describe(link.cell)]));
}

function describe(cell) {
  const time = cell.round_trip_us === null ? h("span.quiet", "–") : micros(cell.round_trip_us);
  if (!cell.fault) return time;
  const text = cell.count === 1 ? cell.fault : `${count(cell.bad_count)} of ${count(cell.count)} bad`;
  return [time, " ", pill(TONES[cell.fault], text)];
}

// The headline, and a card for each problem with its advice.

import { h } from "../dom.js";
import { bytes, capitalised, plural } from "../format.js";
import { command, regionLink } from "../parts.js";

/** Returns the one line that sums up the cluster, and its tone. */
export function verdict(data, failure, isPaused) {
  if (isPaused) return { tone: "neutral", text: "Paused" };
  if (failure) return { tone: "fault", text: "No contact with the cluster" };
  if (!data) return { tone: "neutral", text: "Connecting to the scheduler…" };
  const [first, ...more] = data.overview.findings;
  if (!first) return { tone: "well", text: "All is well" };
  return { tone: first.level, text: first.title + (more.length > 0 ? `, and ${plural(more.length, "more problem")}` : "") };
}

export function totals(data, failure) {
  if (failure) {
    const since = data ? ` Below is the state at ${new Date(data.overview.now_ms).toLocaleTimeString()}.` : "";
    return `${capitalised(failure).replace(/\b$/, ".")}${since}`;
  }
  if (!data) return "";
  const { stores, region_count, members } = data.overview;
  const used = stores.reduce((sum, store) => sum + store.used, 0);
  const counts = [[stores.length, "store"], [region_count, "region"], [members.length, "scheduler"]];
  return [...counts.map((countAndNoun) => plural(...countAndNoun)), `${bytes(used)} stored`].join(" · ");
}

export const findings = ({ overview }) => overview.findings.map((finding) =>
  // The key has no numbers of regions in it, so that a card stays while they change.
  h(`div.card.finding.stack.columns.${finding.level}`, { "data-key": finding.title.replace(/[\d,]+ region/, "") },
    h("div", h("h2", finding.title), h("p", finding.advice), h("p.small", finding.regions.map(regionLink))),
    finding.command && command(finding.command)));

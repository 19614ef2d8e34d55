// The garbage collection of old versions.

import { h } from "../dom.js";
import { ago, capitalised, seconds } from "../format.js";
import { command, details, facts, note } from "../parts.js";

export const collection = {
  id: "collection",
  title: "Garbage collection",
  render({ overview: { collection: it, now_ms } }) {
    if (!it) return note("There is nothing to collect yet.");
    const when = (ms) => ms === null ? "none yet" : ago(ms, now_ms);
    const watches = it.watches ?? [];
    const barriers = it.barriers.filter(({ name }) => !watches.some((watch) => name === `watch:${watch.name}`));
    return h("div.stack",
      facts({
        Phase: capitalised(it.phase),
        "Last round": when(it.last_round_ms),
        "Safe point": when(it.safe_point_ms),
        "Old versions kept": it.life_time_seconds > 0 ? `for ${seconds(it.life_time_seconds)}` : "until a client collects",
      }),
      it.held_back_by && h("p", `Held back: ${it.held_back_by}.`),
      watches.map(({ name, lag_seconds, seconds_left }) => h("p", "Watch ", h("b", name),
        ` is ${seconds(lag_seconds)} behind. Its versions are kept for another ${seconds(seconds_left)}.`)),
      barriers.map(({ name, at_ms }) => h("p", "Barrier ", h("b", name), ` keeps versions since ${when(at_ms)}.`)),
      details("Commands", command(it.command)));
  },
};

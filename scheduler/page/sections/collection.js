// The garbage collection of old versions.

import { h } from "../dom.js";
import { ago, capitalised, seconds } from "../format.js";
import { command, details, facts, note } from "../parts.js";

export const collection = {
  id: "collection",
  title: "Garbage collection",
  render({ overview: { collection: gc, now_ms } }) {
    if (!gc) return note("There is nothing to collect yet.");
    const when = (ms) => ms === null ? "none yet" : ago(ms, now_ms);
    const watches = gc.watches ?? [];
    const barriers = gc.barriers.filter(({ name }) => !watches.some((watch) => name === `watch:${watch.name}`));
    return h("div.stack",
      facts({
        Phase: capitalised(gc.phase),
        "Last round": when(gc.last_round_ms),
        "Safe point": when(gc.safe_point_ms),
        "Old versions kept":
          gc.life_time_seconds > 0 ? `for ${seconds(gc.life_time_seconds)}` : "until a client collects",
      }),
      gc.held_back_by && h("p", `Held back: ${gc.held_back_by}.`),
      watches.map(({ name, lag_seconds, seconds_left }) => h("p", "Watch ", h("b", name),
        ` is ${seconds(lag_seconds)} behind. Its versions are kept for another ${seconds(seconds_left)}.`)),
      barriers.map(({ name, at_ms }) => h("p", "Barrier ", h("b", name), ` keeps versions since ${when(at_ms)}.`)),
      details("Commands", command(gc.command)));
  },
};

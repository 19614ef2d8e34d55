// The changes of regions that are under way or have just ended, each with its reason.

import { h } from "../dom.js";
import { ago, count, seconds } from "../format.js";
import { meter, note, pill, regionLink } from "../parts.js";

export const operators = {
  id: "operators",
  title: "Operators",
  render({ overview: { operators: { count: total, running, ended }, now_ms } }) {
    return h("div.stack",
      total === 0 && note("No operators are running."),
      total > running.length && note(`${running.length} of ${count(total)} operators are shown.`),
      h("ul.rows", running.map(underWay), ended.map((it) => finished(it, now_ms))));
  },
};

const heading = ({ desc, region_id }, status) =>
  h("div.bar", h("span", h("b", desc), " of ", regionLink(region_id)), status);

const underWay = (it) =>
  h("li.running", { "data-key": it.region_id },
    heading(it, pill("busy", `for ${seconds(it.running_seconds)}`)),
    h("p.quiet.small", `Because ${it.why}. Step ${it.done + 1} of ${it.steps.length}: ${it.steps[it.done]}.`),
    meter("busy", it.done / it.steps.length));

// `ending` is the code "done", or else a description for people: see `FinishedOperatorInfo`.
const isDone = (operator) => operator.ending === "done";

const finished = (it, nowMs) =>
  h("li", { "data-key": `${it.region_id} ${it.ended_ms}` },
    heading(it, h("span.quiet.small", `${isDone(it) ? "done" : "ended"} ${ago(it.ended_ms, nowMs)}`)),
    h("p.quiet.small", `Because ${it.why}${isDone(it) ? "" : `; ${it.ending}`}.`));

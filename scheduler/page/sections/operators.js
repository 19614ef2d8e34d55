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
      h("ul.rows", running.map(underWay), ended.map((operator) => finished(operator, now_ms))));
  },
};

const heading = ({ desc, region_id }, status) =>
  h("div.bar", h("span", h("b", desc), " of ", regionLink(region_id)), status);

const underWay = (operator) =>
  h("li.running", { "data-key": operator.region_id },
    heading(operator, pill("busy", `for ${seconds(operator.running_seconds)}`)),
    h("p.quiet.small",
      `Because ${operator.why}. Step ${operator.done + 1} of ${operator.steps.length}: ${operator.steps[operator.done]}.`),
    meter("busy", operator.done / operator.steps.length));

// `ending` is the code "done", or else a description for people: see `FinishedOperatorInfo`.
const isDone = (operator) => operator.ending === "done";

const finished = (operator, nowMs) =>
  h("li", { "data-key": `${operator.region_id} ${operator.ended_ms}` },
    heading(operator, h("span.quiet.small", `${isDone(operator) ? "done" : "ended"} ${ago(operator.ended_ms, nowMs)}`)),
    h("p.quiet.small", `Because ${operator.why}${isDone(operator) ? "" : `; ${operator.ending}`}.`));

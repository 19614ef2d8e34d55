// Each balancer's last decision, and the obstacles that it met.

import { h } from "../dom.js";
import { capitalised, seconds } from "../format.js";
import { command, details, note, pill } from "../parts.js";

export const balancers = {
  id: "balancers",
  title: "Balancers",
  render: ({ overview }) =>
    overview.balancers.length === 0 ? note("No balancers are enabled.") : h("ul.rows", overview.balancers.map(row)),
};

const row = (it) =>
  h("li", { "data-key": it.name },
    h("div.bar", h("h3", it.name), it.paused_seconds !== null && pill("warning", `paused for ${seconds(it.paused_seconds)}`)),
    h("p.quiet.small", capitalised(it.summary || "has not decided anything yet")),
    details(it.reasons.length > 0 ? "Reasons and commands" : "Commands",
      it.reasons.length > 0 && h("ul.explanation", it.reasons.map((reason) => h("li", h("code", reason)))),
      command(it.command)));

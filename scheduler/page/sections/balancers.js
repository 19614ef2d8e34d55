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

const row = (balancer) =>
  h("li", { "data-key": balancer.name },
    h("div.bar", h("h3", balancer.name),
      balancer.paused_seconds !== null && pill("warning", `paused for ${seconds(balancer.paused_seconds)}`)),
    h("p.quiet.small", capitalised(balancer.summary || "has not decided anything yet")),
    details(balancer.reasons.length > 0 ? "Reasons and commands" : "Commands",
      balancer.reasons.length > 0 && h("ul.explanation", balancer.reasons.map((reason) => h("li", h("code", reason)))),
      command(balancer.command)));

// The schedulers of the cluster.

import { h } from "../dom.js";
import { capitalised } from "../format.js";
import { command, details, pill } from "../parts.js";

export const members = {
  id: "members",
  title: "Schedulers",
  render: ({ overview }) => h("ul.rows", overview.members.map(row)),
};

const row = (member) =>
  h("li", { "data-key": member.name },
    h("div.bar",
      h("div", h("h3", member.name), h("p.quiet.small", member.url)),
      !member.is_healthy && pill("fault", "Not responding or lagging"),
      pill(member.role === "leader" ? "busy" : "neutral", capitalised(member.role))),
    member.command && details("Commands", command(member.command)));

// The schedulers of the cluster.

import { h } from "../dom.js";
import { capitalised } from "../format.js";
import { command, details, pill } from "../parts.js";

export const members = {
  id: "members",
  title: "Schedulers",
  render: ({ overview }) => h("ul.rows", overview.members.map(row)),
};

const row = (it) =>
  h("li", { "data-key": it.name },
    h("div.bar",
      h("div", h("h3", it.name), h("p.quiet.small", it.url)),
      !it.is_healthy && pill("fault", "Not responding or lagging"),
      pill(it.role === "leader" ? "busy" : "neutral", capitalised(it.role))),
    it.command && details("Commands", command(it.command)));

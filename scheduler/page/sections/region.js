// The selected region: its replicas, and the scheduler's explanation of it.

import { h } from "../dom.js";
import { byteRate, count, mebibytes } from "../format.js";
import { command, details, dot, facts, hueOf, pill, storeName } from "../parts.js";
import { CONDITION_NAMES } from "../strip/colours.js";

const TONES = { well: "well", changing: "busy", unreported: "neutral", degraded: "warning", leaderless: "fault" };

export const region = (found, { overview }) =>
  h("div.stack",
    h("div.bar",
      h("div.bar", h("h3", `Region ${found.id}`), pill(TONES[found.condition], CONDITION_NAMES[found.condition])),
      h("button.link", { "data-region": "" }, "Close")),
    h("div.stack.columns",
      h("div.stack",
        facts({
          Size: mebibytes(found.size_mib),
          Keys: count(found.keys),
          "Recently read": byteRate(found.read_bytes),
          "Recently written": byteRate(found.written_bytes),
          Range: range(found),
        }),
        h("ul.replicas", { "aria-label": "Replicas" }, found.replicas.map((peer) => replica(peer, overview.stores))),
        details("Commands", found.commands.map(command))),
      h("div",
        h("p.quiet.small", "The scheduler’s explanation"),
        h("ul.explanation", found.explanation.map((line) => h("li", h("code", line)))))));

function range({ start_key, end_key, etcd_tenant }) {
  if (etcd_tenant) return `etcd tenant ${etcd_tenant}`;
  if (start_key === null) return h("span.quiet", "hidden");
  const bound = (key, open) => key ? h("code.key", key) : open;
  return [bound(start_key, "first key"), " to ", bound(end_key, "last key")];
}

const replica = ({ id, store, role, trouble }, stores) =>
  h("li", { "data-key": store },
    h("div",
      dot(hueOf(stores, store)),
      h("b", storeName(stores.find((candidate) => candidate.id === store) ?? { id: store })),
      trouble && [" ", pill("warning", trouble)]),
    h("div.quiet.small", `${role}, peer ${id}`));

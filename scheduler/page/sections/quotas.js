// What keyspaces, limited clients and etcd tenants store, beside their quotas.

import { h } from "../dom.js";
import { bytes, count } from "../format.js";
import { command, details, meter, note, pill } from "../parts.js";

export const quotas = {
  id: "quotas",
  title: "Quotas",
  render: ({ overview: { tenants: quotas } }) => quotas.count === 0
    ? note("There are no keyspaces, limited clients or etcd tenants.")
    : h("div.stack",
      h("ul.rows", quotas.first.map(row)),
      quotas.count > quotas.first.length && details(`${count(quotas.count - quotas.first.length)} more`, command(quotas.command))),
};

function row({ tenant: scope, stored_bytes, quota_bytes, has_alarm, raised_alarm }) {
  const hasQuota = quota_bytes !== null;
  const isOver = has_alarm || hasQuota && stored_bytes >= quota_bytes;
  return h("li", { "data-key": scope },
    h("div.bar", h("h3", scope), isOver && pill("warning", "Over its quota"),
      Boolean(raised_alarm) && pill("warning", `Alarm ${raised_alarm}`)),
    h("p.quiet.small", `${bytes(stored_bytes)} stored${hasQuota ? ` of ${bytes(quota_bytes)}` : ", no quota"}`),
    hasQuota && (isOver ? meter("warning", 1) : meter("well", stored_bytes / quota_bytes)));
}

// What keyspaces, limited clients and etcd tenants store, beside their quotas.

import { h } from "../dom.js";
import { bytes, count } from "../format.js";
import { command, details, meter, note, pill } from "../parts.js";

export const tenants = {
  id: "tenants",
  title: "Tenants",
  render: ({ overview: { tenants } }) => tenants.count === 0
    ? note("There are no keyspaces, limited clients or etcd tenants.")
    : h("div.stack",
      h("ul.rows", tenants.first.map(row)),
      tenants.count > tenants.first.length && details(`${count(tenants.count - tenants.first.length)} more`, command(tenants.command))),
};

function row({ tenant, stored_bytes, quota_bytes, has_alarm, raised_alarm }) {
  const hasQuota = quota_bytes !== null;
  const isOver = has_alarm || hasQuota && stored_bytes >= quota_bytes;
  return h("li", { "data-key": tenant },
    h("div.bar", h("h3", tenant), isOver && pill("warning", "Over its quota"),
      Boolean(raised_alarm) && pill("warning", `Alarm ${raised_alarm}`)),
    h("p.quiet.small", `${bytes(stored_bytes)} stored${hasQuota ? ` of ${bytes(quota_bytes)}` : ", no quota"}`),
    hasQuota && (isOver ? meter("warning", 1) : meter("well", stored_bytes / quota_bytes)));
}

// The hottest keys and the slowest requests. The scheduler sends the keys themselves only on request.

import { h } from "../dom.js";
import { ago, micros, rate } from "../format.js";
import { note, regionLink, table } from "../parts.js";

const ROWS_MAX = 8;
const STAGES = ["queue", "latch", "lock", "log", "apply"];

export const hotKeys = {
  id: "hot-keys",
  title: "Hot keys",
  render: ({ activity: { hot_keys } }) => hot_keys.length === 0
    ? note("No hot keys.")
    : table("Hot keys", ["Region", "Store", "Reads", "Writes", "Key"], hot_keys.slice(0, ROWS_MAX).map((it) =>
      [regionLink(it.region), it.store, rate(it.reads), rate(it.writes), key(it)])),
};

export const slowRequests = {
  id: "slow-requests",
  title: "Slow requests",
  render: ({ activity: { slow }, overview }) => slow.length === 0
    ? note("No slow requests.")
    : table("Slow requests", ["When", "Request", "Duration", "Slowest stage", "Region", "Key"], slow.slice(0, ROWS_MAX).map((it) =>
      [ago(it.at_ms, overview.now_ms), it.method, micros(it.total_us), longest(it), regionLink(it.region), key(it)])),
};

const key = (it) => it.key === null ? h("span.quiet", "hidden") : h("code.key", it.key);

/** Names the stage that took longest; its tooltip lists them all. */
function longest(request) {
  const time = (stage) => request[`${stage}_us`];
  const stage = STAGES.reduce((one, other) => time(other) > time(one) ? other : one);
  const title = [`store ${request.store}`, ...STAGES.map((it) => `${it} ${micros(time(it))}`)].join(", ");
  return h("span", { title }, time(stage) > 0 ? stage : "–");
}

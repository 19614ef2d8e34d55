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
    : table("Hot keys", ["Region", "Store", "Reads", "Writes", "Key"], hot_keys.slice(0, ROWS_MAX).map((hotKey) =>
      [regionLink(hotKey.region), hotKey.store, rate(hotKey.reads), rate(hotKey.writes), key(hotKey)])),
};

export const slowRequests = {
  id: "slow-requests",
  title: "Slow requests",
  render: ({ activity: { slow }, overview }) => slow.length === 0
    ? note("No slow requests.")
    : table("Slow requests", ["When", "Request", "Duration", "Slowest stage", "Region", "Key"],
      slow.slice(0, ROWS_MAX).map((request) =>
        [ago(request.at_ms, overview.now_ms), request.method, micros(request.total_us), longest(request),
          regionLink(request.region), key(request)])),
};

const key = (entry) => entry.key === null ? h("span.quiet", "hidden") : h("code.key", entry.key);

/** Names the stage that took longest; its tooltip lists them all. */
function longest(request) {
  const time = (stage) => request[`${stage}_us`];
  const stage = STAGES.reduce((one, other) => time(other) > time(one) ? other : one);
  const title = [`store ${request.store}`, ...STAGES.map((stage) => `${stage} ${micros(time(stage))}`)].join(", ");
  return h("span", { title }, time(stage) > 0 ? stage : "–");
}

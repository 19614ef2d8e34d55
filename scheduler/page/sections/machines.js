// Each process with its version, its uptime, and its share of its machine.

import { h } from "../dom.js";
import { bytes, plural, seconds } from "../format.js";
import { meter, pill, table } from "../parts.js";

export const machines = {
  id: "machines",
  title: "Machines",
  isWide: true,
  render: ({ overview }) => h("div.card",
    table("Machines", ["Host", "Runs", "Version", "Uptime", "CPU", "Memory"], overview.machines.map(row))),
};

function row({ host, runs, is_responding, usage: it }) {
  const names = [[h("b", host), !is_responding && h("p", pill("fault", "Not responding"))], runs.join(", ")];
  if (!it) return [...names, "–", "–", "–", "–"];
  // Without /proc, a process knows neither its memory nor its CPU time.
  const share = (text, used, all) => it.resident_bytes > 0 ? [text, meter("busy", used / all)] : "–";
  return [
    ...names,
    it.version,
    seconds(it.uptime_seconds),
    share(`${it.used_cores.toFixed(2)} of ${plural(it.cores, "core")}`, it.used_cores, it.cores),
    share(`${bytes(it.resident_bytes)} of ${bytes(it.memory_bytes)}`, it.resident_bytes, it.memory_bytes),
  ];
}

// Each process with its version, its uptime, and its share of its machine.

import { h } from "../dom.js";
import { bytes, plural, seconds } from "../format.js";
import { folded, meter, pill, table } from "../parts.js";

export const machines = {
  id: "machines",
  title: "Machines",
  isWide: true,
  render: ({ overview }) => h("div.card",
    folded(overview.machines, (machine) => !machine.is_responding, (part) =>
      table("Machines", ["Host", "Runs", "Version", "Uptime", "CPU", "Memory"], part.map(row)))),
};

function row({ host, runs, is_responding, usage }) {
  const names = [[h("b", host), !is_responding && h("p", pill("fault", "Not responding"))], runs.join(", ")];
  if (!usage) return [...names, "–", "–", "–", "–"];
  // Without /proc, a process knows neither its memory nor its CPU time.
  const share = (text, used, all) => usage.resident_bytes > 0 ? [text, meter("busy", used / all)] : "–";
  return [
    ...names,
    usage.version,
    seconds(usage.uptime_seconds),
    share(`${usage.used_cores.toFixed(2)} of ${plural(usage.cores, "core")}`, usage.used_cores, usage.cores),
    share(`${bytes(usage.resident_bytes)} of ${bytes(usage.memory_bytes)}`, usage.resident_bytes, usage.memory_bytes),
  ];
}

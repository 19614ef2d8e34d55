// The charts of the cluster or of one store, over the last hour or day.

import { chart } from "../chart.js";
import { h } from "../dom.js";
import { byteRate, bytes, cores, count, micros, rate, seconds } from "../format.js";
import { note, storeName } from "../parts.js";

const both = (read, write) => [
  { name: "read", field: read, tone: "read" },
  { name: "write", field: write, tone: "write" },
];

const CHARTS = [
  { title: "Requests", format: rate, series: both("reads", "writes") },
  { title: "Throughput", format: byteRate, base: 1024, series: both("read_bytes", "written_bytes") },
  { title: "Median latency", format: micros, series: both("read_p50_us", "write_p50_us") },
  { title: "99th percentile", format: micros, series: both("read_p99_us", "write_p99_us") },
];

const one = (name, field, tone = "read") => ({ name, field, tone });

const STORE_CHARTS = [
  { title: "CPU", format: cores, series: [one("process", "used_cores")] },
  { title: "Memory", format: bytes, base: 1024, series: [one("process", "resident_bytes")] },
  { title: "Data", format: bytes, base: 1024, series: [one("stored", "stored_bytes")] },
  { title: "Regions", format: count, series: [one("replicas", "replicas"), one("leaders", "leaders", "write")] },
];

/** The reader's choice, as the parameters of /page/history. Empty values mean the cluster and the hour. */
export const chosen = { store: "", span: "" };

export const activity = {
  id: "activity",
  title: "History",
  isWide: true,
  controls: ({ overview: { stores } }) => [
    select("store", "Charts of", [["", "Whole cluster"], ...stores.map((store) => [store.id, storeName(store)])]),
    select("span", "Time span", [["", "Last hour"], ["day", "Last 24 hours"]]),
  ],
  render({ history, overview }) {
    if (history instanceof Error) return note(`These charts are not available: ${history.message}`);
    if (history.samples.length === 0) {
      return note(`The first point takes ${seconds(history.step_seconds)}. The history begins when a scheduler starts to lead.`);
    }
    const charts = "replicas" in history.samples[0] ? [...CHARTS, ...STORE_CHARTS] : CHARTS;
    const isResponding =
      !overview.stores.some((store) => String(store.id) === chosen.store && store.silent_seconds !== null);
    return h("div.cards", charts.map((definition) => chart(definition, history, overview.now_ms, isResponding)));
  },
};

const select = (name, label, options) =>
  h("select", { name, "aria-label": label }, options.map(([value, text]) => h("option", { value, "data-key": value }, text)));

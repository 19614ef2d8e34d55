// The rates and latencies of the last hour.

import { chart } from "../chart.js";
import { h } from "../dom.js";
import { byteRate, micros, rate } from "../format.js";
import { note } from "../parts.js";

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

export const activity = {
  id: "activity",
  title: "The last hour",
  isWide: true,
  render: ({ activity, overview }) => activity.samples.length === 0
    ? note("The stores have not reported yet. The history begins when a scheduler starts to lead.")
    : h("div.cards", CHARTS.map((it) => chart(it, activity, overview.now_ms))),
};

// A line chart of samples over time, with the latest values as text.

import { h } from "./dom.js";
import { seconds } from "./format.js";
import { dot } from "./parts.js";

/** The side of the square that is drawn in; the stylesheet stretches it. */
const SIDE = 1000;
/** The shortest time that a chart covers, so that its first samples are not stretched across it. */
const SPAN_MIN_MS = 60_000;

/** `series` lists `{ name, field, tone }`, where `field` names a number in each sample. */
export function chart({ title, series, format, base = 10 }, { samples, step_seconds }, nowMs, isResponding) {
  const stepMs = 1000 * step_seconds;
  // The newest sample is up to two steps old. An older one means that the reports have stopped.
  const latest = samples.findLast((sample) => isResponding && nowMs - sample.at_ms < 3 * stepMs);
  const endMs = latest?.at_ms ?? nowMs;
  const spanMs = Math.max(SPAN_MIN_MS, endMs - samples[0].at_ms);
  const peak = Math.max(...series.flatMap(({ field }) => samples.map((sample) => sample[field] ?? 0)));
  const top = roundUp(peak, base);
  const x = (sample) => Math.round(SIDE * (1 - (endMs - sample.at_ms) / spanMs));

  const lines = series.map(({ field, tone }) => {
    const y = (sample) => Math.round(SIDE * (1 - sample[field] / top));
    const stretches = unbroken(samples.filter((sample) => sample[field] !== null), stepMs);
    const line = (stretch) => `M${stretch.map((sample) => `${x(sample)} ${y(sample)}`).join("L")}h0`;
    return [
      h(`path.area.${tone}`, { d: stretches.map((stretch) => `${line(stretch)}V${SIDE}H${x(stretch[0])}Z`).join("") }),
      h(`path.${tone}`, { d: stretches.map(line).join("") }),
    ];
  });
  const value = (field) => (latest?.[field] ?? null) === null ? "–" : format(latest[field]);
  const span = seconds(spanMs / 1000);
  const label = `${title} over the last ${span}: at most ${format(peak)}`;
  return h("div.card.chart.stack",
    h("div",
      h("h3", title),
      h("ul.legend.small", series.map(({ name, field, tone }) => h("li", dot(tone), `${name} `, h("b", value(field)))))),
    h("div",
      h("p.quiet.small", format(top)),
      h("svg", { viewBox: `0 0 ${SIDE} ${SIDE}`, preserveAspectRatio: "none", role: "img", "aria-label": label },
        h("path.grid", { d: [0, SIDE / 2, SIDE].map((y) => `M0 ${y}H${SIDE}`).join("") }),
        lines),
      h("div.bar.quiet.small", h("span", `${span} ago`), h("span", "now"))));
}

/** Splits samples wherever one is missing, so that no line crosses a gap. */
function unbroken(samples, stepMs) {
  const stretches = [];
  samples.forEach((sample, index) => {
    if (index === 0 || sample.at_ms - samples[index - 1].at_ms > 1.5 * stepMs) stretches.push([]);
    stretches.at(-1).push(sample);
  });
  return stretches;
}

/** Returns a round number that is at least `number`, in units that are powers of `base`. */
function roundUp(number, base) {
  const unit = base ** Math.floor(Math.log(Math.max(1, number)) / Math.log(base));
  return unit * [1, 2, 3, 5, 10, 20, 30, 50, 100, 200, 300, 500, 1024].find((factor) => factor * unit >= number);
}

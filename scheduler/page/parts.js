// Small pieces that several sections use.

import { byId, h } from "./dom.js";

const HUES = 8;

/** A longer list of stores or machines would push the other sections out of reach. */
const UNFOLDED_MAX = 12;

/** Returns the name of a store's colour, which is both a class and a variable in theme.css. */
export function hueOf(stores, id) {
  const index = stores.findIndex((store) => store.id === id);
  return index < 0 ? "state-unreported" : `hue-${index % HUES}`;
}

/** `Store 4 on db1`. A store on the loopback has no host. */
export const storeName = ({ id, host }) => host ? `Store ${id} on ${host}` : `Store ${id}`;

export const dot = (tone) => h(`span.dot.${tone}`);

export const pill = (tone, text) => h(`span.pill.${tone}`, text);

export const note = (text) => h("p.quiet", text);

/** A button that selects a region in the strip. */
export const regionLink = (id) => h("button.link", { "data-region": id }, `region ${id}`);

/** Labelled values, from an object. */
export const facts = (values) =>
  h("dl.facts", Object.entries(values).map(([name, value]) => h("div", h("dt", name), h("dd", value))));

/** A bar that is filled to `share`. The number must stand beside it as text. */
export const meter = (tone, share) =>
  h(`svg.meter.${tone}`, { "aria-hidden": true }, h("rect", { width: `${100 * share}%`, height: "100%" }));

export const table = (label, headings, rows) =>
  h("div.scroll", { tabindex: 0, role: "group", "aria-label": label },
    h("table",
      h("thead", h("tr", headings.map((heading) => h("th", { scope: "col" }, heading)))),
      h("tbody", rows.map((row) => h("tr", row.map((cell) => h("td", cell)))))));

export const details = (label, ...content) => h("details", h("summary", label), h("div.stack", content));

/** Renders `items` with `render`. Of a long list, it shows the notable ones first, and folds most of the others away. */
export function folded(items, isNotable, render) {
  if (items.length <= UNFOLDED_MAX) return render(items);
  const sorted = [...items.filter(isNotable), ...items.filter((item) => !isNotable(item))];
  return h("div.stack",
    render(sorted.slice(0, UNFOLDED_MAX)),
    details(`${sorted.length - UNFOLDED_MAX} more`, render(sorted.slice(UNFOLDED_MAX))));
}

/** How `skerry ctl page` reaches the cluster, if it serves this page. */
let ctlFlags = null;

export function useCtlFlags(header) {
  // A header arrives as Latin-1.
  if (header) ctlFlags = `${new TextDecoder().decode(Uint8Array.from(header, (char) => char.charCodeAt(0)))} `;
}

/** A `ctl` line for this scheduler, with a button that copies it. */
export function command({ purpose, words }) {
  const port = location.port || (location.protocol === "https:" ? 443 : 80);
  const address = `${location.hostname}:${port}`;
  const flag = ["127.0.0.1:2379", "localhost:2379"].includes(address) ? "" : `--scheduler-addr ${address} `;
  // A line wraps between words, and not at their hyphens.
  const line = `skerry ctl ${ctlFlags ?? flag}${words}`.split(/(?<= )/).map((word) => h("span", word));
  return h("div.command",
    h("p.quiet.small", purpose),
    h("div", h("code", line), h("button", { "data-copy": "", "aria-label": `Copy: ${words}` }, "Copy")));
}

/** Copies the line beside `button`. */
export async function copy(button) {
  const code = button.previousElementSibling;
  getSelection().selectAllChildren(code);
  // Browsers offer the clipboard only over TLS and on localhost.
  const isCopied = await (navigator.clipboard?.writeText(code.textContent).then(() => true, () => false)
    ?? document.execCommand("copy"));
  button.textContent = isCopied ? "Copied" : "Selected";
  byId("announcer").textContent = `${button.textContent}: ${code.textContent}`;
}

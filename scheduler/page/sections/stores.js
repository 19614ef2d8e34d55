// A card for each store.

import { h } from "../dom.js";
import { byteRate, bytes, count, seconds } from "../format.js";
import { command, details, dot, facts, folded, hueOf, meter, note, pill, storeName } from "../parts.js";

export const stores = {
  id: "stores",
  title: "Stores",
  isWide: true,
  render: ({ overview: { stores } }) => stores.length === 0
    ? note("There are no stores yet.")
    : folded(stores, needsAttention, (part) => h("ul.cards", part.map((store) => card(store, hueOf(stores, store.id))))),
};

const needsAttention = (store) => store.state !== "Up" || store.silent_seconds !== null || store.is_short;

const card = (store, hue) =>
  h("li.card.store.stack", { "data-key": store.id },
    h("div",
      h("div.bar", h("h3", dot(hue), storeName(store)), state(store)),
      h("p.quiet.small", [store.address, ...store.labels].join(" · "))),
    store.leaving && h("p", `Being emptied: ${store.leaving}`),
    facts({
      Replicas: count(store.replicas),
      Leaders: count(store.leaders),
      Stored: bytes(store.used),
      Read: byteRate(store.read_bytes),
      Written: byteRate(store.written_bytes),
    }),
    store.capacity > 0 && disk(store, hue),
    details("Commands", store.commands.map(command)));

function state({ state, silent_seconds }) {
  if (silent_seconds === null) return pill(state === "Up" ? "well" : "warning", state);
  return pill("fault", `${state} for ${seconds(silent_seconds)}`);
}

const disk = ({ capacity, available, is_short }, hue) =>
  h("div",
    h("div.bar.quiet.small",
      h("span", `Whole disk: ${count(100 * (1 - available / capacity))} % used`),
      h("span", `${bytes(available)} free`)),
    meter(is_short ? "fault" : hue, 1 - available / capacity));

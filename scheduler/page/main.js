// Polls the scheduler and draws every part of the page from its responses. See docs/operate/web_ui.md.

import { byId, h, patch } from "./dom.js";
import { copy, useCtlFlags } from "./parts.js";
import { refreshPlayground } from "./playground.js";
import { activity, chosen } from "./sections/activity.js";
import { backups } from "./sections/backups.js";
import { balancers } from "./sections/balancers.js";
import { collection } from "./sections/collection.js";
import { events } from "./sections/events.js";
import { findings, totals, verdict } from "./sections/findings.js";
import { hotKeys, slowRequests } from "./sections/keys.js";
import { links } from "./sections/links.js";
import { machines } from "./sections/machines.js";
import { members } from "./sections/members.js";
import { operators } from "./sections/operators.js";
import { region } from "./sections/region.js";
import { stores } from "./sections/stores.js";
import { quotas } from "./sections/quotas.js";
import { Strip } from "./strip/strip.js";

/** The sections below the strip, in order. Each is `{ id, title, isWide, controls(data), render(data) }`. */
const SECTIONS = [
  stores, activity, machines, links, backups, operators, balancers, events, members, hotKeys, slowRequests,
  collection, quotas,
];

const POLL_MS = 1000;
const TIMEOUT_MS = 10_000;

/** The latest responses: `{ overview, activity, history }`. They are kept if a later request fails. */
let data = null;
let failure = null;
const strip = new Strip(get, showRegion);

async function get(path) {
  const query = byId("show-keys").checked && !path.includes("?") ? "?keys=show" : "";
  const response = await fetch(`page/${path}${query}`, { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => {
    throw new Error("the scheduler is not responding");
  });
  if (query && response.status === 403) {
    // The reader's role may not see keys, but it may still see the rest.
    Object.assign(byId("show-keys"), { checked: false, disabled: true });
    byId("show-keys").nextSibling.data = "Keys are for admins";
    return get(path);
  }
  useCtlFlags(response.headers.get("skerry-ctl-flags"));
  const body = await response.json();
  if (!response.ok) throw new Error(body.error);
  return body;
}

async function refresh() {
  try {
    const [overview, activity] = await Promise.all([
      get("overview"), get("activity"), strip.load(), refreshPlayground(get),
    ]);
    if (!overview.stores.some(({ id }) => String(id) === chosen.store)) chosen.store = "";
    const path = () => `history?${new URLSearchParams(chosen)}`;
    const asked = path();
    const history = chosen.store || chosen.span ? await get(asked).catch((error) => error) : activity;
    if (asked !== path()) return;
    [data, failure] = [{ overview, activity, history }, null];
  } catch (error) {
    failure = error.message;
  }
  render();
  if (!failure) await showRegion();
}

function render() {
  const isPaused = byId("pause").checked;
  const { tone, text } = verdict(data, failure, isPaused);
  byId("verdict").className = tone;
  patch(byId("verdict"), text);
  document.title = `${text} · Skerry`;
  document.body.classList.toggle("is-stale", failure !== null);
  patch(byId("totals"), totals(data, failure));
  if (!data) return;

  patch(byId("identity"), `${data.overview.version} · cluster ${data.overview.cluster_id}`);
  patch(byId("findings"), findings(data));
  byId("key-space").hidden = strip.isEmpty;
  strip.update(data.overview.stores);
  patch(byId("sections"), SECTIONS.map(({ id, title, isWide, controls, render }) =>
    h(`section.${isWide ? "wide" : "card"}`, { id, "aria-labelledby": `${id}-title` },
      h("div.bar.title", h("h2", { id: `${id}-title` }, title), controls?.(data)),
      render(data))));
}

async function showRegion() {
  const id = strip.selected;
  const content = id !== null && await get(`region/${id}`).then(
    (found) => region(found, data),
    (error) => h("p.quiet", `Region ${id}: ${error.message}`));
  // Another region may have been selected meanwhile.
  if (id === strip.selected) patch(byId("region"), content);
}

async function poll() {
  try {
    if (!data || !(document.hidden || byId("pause").checked)) await refresh();
  } finally {
    setTimeout(poll, POLL_MS);
  }
}

// `patch` keeps or replaces elements as it likes, so only the document listens.
document.addEventListener("click", ({ target }) => {
  if (target.matches("[data-copy]")) copy(target);
  if (target.matches("[data-region]")) strip.visit(Number(target.dataset.region) || null);
});
document.addEventListener("change", ({ target }) => {
  if (!target.matches("#activity select")) return;
  chosen[target.name] = target.value;
  refresh();
});
byId("show-keys").addEventListener("change", refresh);
byId("pause").addEventListener("change", render);
poll();

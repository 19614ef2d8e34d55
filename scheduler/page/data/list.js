// One page of keys, which follows changes.
//
// A watch covers only the range of the page. Its events merely mark the page as stale, and the next tick reads it
// again. So a page is always the result of one scan, and is read at most once a tick however busy its keys are.

import { byId, h, patch } from "../dom.js";
import { bytes, count, plural } from "../format.js";
import { note, pill } from "../parts.js";
import { KeyField, toHex } from "./bytes.js";
import { errorNotice, keyName, preview } from "./values.js";

const PAGE_KEYS = 50;
const RETRY_MS = 2000;
/** A page is also read again at this age, because a key that expires causes no event. */
const PAGE_AGE_MS_MAX = 15_000;
const HIGHLIGHT_MS = 1200;

export const prefixField = new KeyField(byId("prefix"), byId("prefix-escaped"));

export class KeyList {
  /** The latest result of `Keys.scan`. It is kept if a later scan fails. */
  page = null;
  #error = null;
  #isStale = true;
  #isLoading = false;
  /** `{ url, source, hasStarted }`, or null while there is no watch. */
  #watch = null;
  #retryAt = 0;
  #readAt = 0;
  #changedKeys = new Set();
  #onChange;

  /** `starts` has the start of this page, after those of all previous pages. */
  constructor(keys, starts, end, onChange) {
    this.keys = keys;
    this.starts = starts;
    this.end = end;
    this.#onChange = onChange;
    this.tick(false);
  }

  invalidate() {
    this.#isStale = true;
  }

  /** Reads the page if it is stale, and starts, moves or stops its watch. */
  async tick(isLive) {
    if (!isLive) this.stopWatching();
    if (this.#isLoading || performance.now() < this.#retryAt) return;
    if (isLive && this.page) this.#watchPage();
    if (isLive && performance.now() > this.#readAt + PAGE_AGE_MS_MAX) this.invalidate();
    if (!this.#isStale) return;

    this.#readAt = performance.now();
    this.#isStale = false;
    this.#isLoading = true;
    try {
      const page = await this.keys.scan({ start: this.starts.at(-1), end: this.end }, PAGE_KEYS);
      for (const [key, value] of page.pairs) {
        if (this.page && this.page.pairs.get(key) !== value) this.#changedKeys.add(key);
      }
      this.page = page;
      this.#error = null;
    } catch (error) {
      this.#error = error;
      this.#retryLater();
    }
    this.#isLoading = false;
    this.#onChange();
  }

  stopWatching() {
    this.#watch?.source.close();
    this.#watch = null;
  }

  #watchPage() {
    const url = this.keys.watchUrl({ start: this.starts.at(-1), end: this.page.next ?? this.end });
    if (this.#watch?.url === url) return;

    const source = new EventSource(url);
    this.#watch?.source.close();
    this.#watch = { ...this.#watch, url, source };
    source.onerror = () => this.#retryLater();
    source.onmessage = ({ data }) => {
      const { type } = JSON.parse(data);
      // The start counts too, because keys may have changed between the scan and the watch.
      if (type !== "checkpoint") this.invalidate();
      if (type === "start") this.#watch.hasStarted = true;
    };
  }

  #retryLater() {
    this.stopWatching();
    this.invalidate();
    this.#retryAt = performance.now() + RETRY_MS;
    this.#onChange();
  }

  render(selectedKey) {
    const pairs = [...this.page?.pairs ?? []];
    const status = this.#watch?.hasStarted ? pill("well", "Live") : pill("neutral", "Connecting");
    patch(byId("live"), byId("pause").checked ? pill("neutral", "Paused") : status);
    patch(byId("position"), this.page && `Page ${count(this.starts.length)} · ${plural(pairs.length, "key")}`);
    patch(byId("list-message"), this.#message());

    // The list is a single tab stop. The arrow keys move within it.
    const tabStop = this.page?.pairs.has(selectedKey) ? selectedKey : pairs[0]?.[0];
    patch(byId("keys"), pairs.map(([key, value]) =>
      h("li", { "data-key": toHex(key, "") },
        h("button", { "aria-current": key === selectedKey, tabindex: key === tabStop ? 0 : -1 },
          h("code.name", keyName(key)),
          h("code.quiet", preview(value)),
          h("span.quiet.small", bytes(value.length))))));

    for (const [index, [key]] of pairs.entries()) {
      if (this.#changedKeys.has(key)) highlight(byId("keys").children[index]);
    }
    this.#changedKeys.clear();
  }

  #message() {
    // A deleted or locked key may not be listed, but it can still be inspected.
    const prefix = prefixField.key;
    const isUnlisted = prefix !== "" && !this.page?.pairs.has(prefix);
    const inspect = isUnlisted && h("button.link", { id: "inspect" }, "Look up the prefix as a key");
    if (this.#error) return [errorNotice(this.#error), inspect];
    if (!this.page) return h("div.empty", note("Loading…"));
    if (this.page.pairs.size > 0) return inspect;

    const [kind, other] = this.keys.kind === "raw" ? ["raw", "transactional"] : ["transactional", "raw"];
    return h("div.empty",
      h("h3", `No ${kind} keys here`),
      h("button.link", { id: "other-kind" }, `Look among the ${other} keys`),
      inspect);
  }
}

function highlight(row) {
  if (matchMedia("(prefers-reduced-motion: reduce)").matches) return;
  row.animate({ backgroundColor: ["color-mix(in srgb, var(--well) 14%, transparent)", "transparent"] }, HIGHLIGHT_MS);
}

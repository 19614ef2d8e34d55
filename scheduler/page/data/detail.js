// The selected key: its value, region, lock and versions. They are polled, because a watch reports neither locks nor
// leaders.

import { h } from "../dom.js";
import { bytes, dateAndTime, seconds } from "../format.js";
import { facts, note, pill } from "../parts.js";
import { fromJson } from "./bytes.js";
import { FORMATS, detectFormat, errorNotice, keyName, preview, valueView } from "./values.js";

const POLL_MS = 1000;
const POLL_MS_MAX = 10_000;
/** The pause after a request is this many times its duration, so that a large value or history is read less often. */
const PAUSE_FACTOR = 10;
/** A timestamp is a time in milliseconds, followed by a counter of this many bits. */
const LOGICAL_BITS = 18n;

/** The latest result of a repeated request. */
class Polled {
  /** Undefined until a request has succeeded. */
  result;
  error = null;
  #dueAt = 0;
  #read;
  #onChange;

  constructor(read, onChange) {
    this.#read = read;
    this.#onChange = onChange;
  }

  async tick() {
    const startedAt = performance.now();
    if (startedAt < this.#dueAt) return;

    this.#dueAt = Infinity;
    try {
      this.result = await this.#read();
      this.error = null;
    } catch (error) {
      this.error = error;
    }
    const now = performance.now();
    this.#dueAt = now + Math.min(POLL_MS_MAX, Math.max(POLL_MS, PAUSE_FACTOR * (now - startedAt)));
    this.#onChange();
  }

  render(view) {
    if (this.error) return errorNotice(this.error);
    return this.result === undefined ? note("Loading…") : view(this.result);
  }
}

export class KeyDetail {
  /** The format that the user has chosen, if any. */
  format = null;

  constructor(keys, key, onChange) {
    this.keys = keys;
    this.key = key;
    // These are independent, so that a lock is shown while the read of the value waits for it.
    this.entry = new Polled(() => keys.get(key), onChange);
    this.inspection = new Polled(() => keys.inspect(key), onChange);
    this.tick();
  }

  tick() {
    this.entry.tick();
    this.inspection.tick();
  }

  render() {
    return [
      h("div.bar", h("h2", h("code", keyName(this.key))), h("button.link", { id: "close" }, "Close")),
      h("div.stack", this.entry.render((entry) => this.#value(entry))),
      h("div.stack.part", this.inspection.render((inspection) => this.#storage(inspection))),
    ];
  }

  #value(entry) {
    if (!entry) return h("div.bar", note("This key does not exist."), h("button.button", { id: "edit" }, "Create"));

    const format = this.format ?? detectFormat(entry.value);
    return [
      h("div.bar",
        h("div.segments", { role: "group", "aria-label": "Format" }, Object.entries(FORMATS).map(([name, label]) =>
          h("button", { "data-format": name, "aria-pressed": name === format }, label))),
        h("button.button", { id: "edit" }, "Edit"),
        h("button.button.danger", { id: "delete" }, "Delete")),
      valueView(entry.value, format),
      h("p.quiet.small", bytes(entry.value.length), entry.ttl > 0 && ` · expires in ${seconds(entry.ttl)}`),
    ];
  }

  #storage({ region, lock, versions, has_more }) {
    const location = {
      Region: region.id,
      Leader: region.leader ? `Store ${region.leader}` : "unknown",
      "Replicas on stores": region.stores.join(", "),
    };
    if (this.keys.kind === "raw") return facts(location);

    return [
      facts({ ...location, Lock: lock ? pill("warning", lock.kind) : "none" }),
      lock && lockNotice(lock),
      h("div.bar.part",
        h("h3", "Versions"),
        h("span.quiet.small", has_more ? `The newest ${versions.length}` : `${versions.length} stored`)),
      h("div", { id: "versions", "data-key": "versions" }, versions.map(versionRow)),
    ];
  }
}

const timeOf = (timestamp) => dateAndTime(Number(BigInt(timestamp) >> LOGICAL_BITS));

const lockNotice = ({ start_ts, ttl_ms, primary }) =>
  h("p.notice.warning",
    `Locked by transaction ${start_ts}, which began ${timeOf(start_ts)}. The lock’s TTL is ${seconds(ttl_ms / 1000)}.`,
    primary !== null && [" Its primary key is ", h("code", keyName(fromJson(primary))), "."]);

/** A row that expands to the version's timestamps and value. */
function versionRow({ kind, start_ts, commit_ts, value, value_bytes }) {
  const start = value === null ? "" : fromJson(value);
  return h("details", { "data-key": commit_ts },
    h("summary", timeOf(commit_ts), pill(kind === "put" ? "busy" : "neutral", kind), h("code", preview(start))),
    h("div.stack",
      facts({ "Start timestamp": h("code", start_ts), "Commit timestamp": h("code", commit_ts) }),
      value !== null && valueView(start, detectFormat(start)),
      start.length < value_bytes && note(`Showing the first ${bytes(start.length)} of ${bytes(value_bytes)}.`)));
}

// The Data view: connects the search form, the list, the selected key and the editor. See docs/use/data_view.md.
//
// Each page and each selection is a new object, and only the current ones are rendered, so a late response cannot
// appear in the wrong place. Keys never go into the address, the title or the browser's storage.

import { byId, h, patch } from "../dom.js";
import { note } from "../parts.js";
import { Keys, keyspaceNames } from "./api.js";
import { formatKey, fromHex, withPrefix } from "./bytes.js";
import { KeyDetail } from "./detail.js";
import { openEditor } from "./editor.js";
import { KeyList, prefixField } from "./list.js";
import { errorNotice } from "./values.js";

const TICK_MS = 500;
const TYPING_DELAY_MS = 200;

/** The chosen kind and keyspace, or null while keys are hidden. */
let keys = null;
/** The caller's ranges among `keys`, or null until they are known. */
let ranges = null;
let list = null;
let detail = null;
let typingTimer = null;

const prefix = () => prefixField.key;

/** Starts over with the chosen kind and keyspace. While keys are hidden, it only clears the page. */
async function reset() {
  const isShown = byId("show-keys").checked;
  const chosen = isShown ? new Keys(byId("search").elements.kind.value, byId("keyspace").value) : null;
  keys = chosen;
  ranges = null;
  byId("hidden-keys").hidden = isShown;
  byId("browser").hidden = !isShown;
  byId("range").hidden = true;
  patch(byId("range"));
  select(null);
  clearList();
  if (!isShown) return;

  try {
    const access = await chosen.access();
    if (access.hasKeyspaces && byId("keyspace").hidden) {
      const names = await keyspaceNames();
      patch(byId("keyspace"), names.map((name) => h("option", name)));
      byId("keyspace").hidden = false;
    }
    if (keys !== chosen) return;

    ranges = access.ranges;
    document.body.classList.toggle("is-read-only", access.isReadOnly);
    byId("range").hidden = !ranges.some(({ start, end }) => start || end);
    search();
  } catch (error) {
    if (keys === chosen) clearList(errorNotice(error), h("button.link", { id: "retry" }, "Try again"));
  }
}

/** Shows the first page of the prefix. A scan must stay within one of the caller's ranges, so the user chooses one. */
function search() {
  clearTimeout(typingTimer);
  if (!ranges) return;

  const parts = ranges.map((range) => withPrefix(range, prefix()));
  const menu = byId("range");
  const index = parts[menu.selectedIndex] ? menu.selectedIndex : parts.findIndex(Boolean);
  patch(menu, ranges.map(({ start, end }, position) =>
    h("option", parts[position] ? {} : { disabled: "" },
      `Your range: ${formatKey(start) || "first key"} to ${formatKey(end) || "last key"}`)));
  menu.selectedIndex = Math.max(0, index);

  select(null);
  if (index >= 0) {
    showPage([parts[index].start], parts[index].end);
  } else {
    const advice = ranges.length > 0 ? "Try another prefix." : "Try another keyspace or kind of keys.";
    clearList(h("div.empty", h("h3", "This certificate is limited to other keys"), note(advice)));
  }
}

function showPage(starts, end) {
  list?.stopWatching();
  list = new KeyList(keys, starts, end, renderList);
  renderList();
}

function clearList(...message) {
  list?.stopWatching();
  list = null;
  for (const id of ["keys", "live", "position"]) patch(byId(id));
  patch(byId("list-message"), message);
  renderList();
}

function renderList() {
  list?.render(detail?.key);
  // Unlike `disabled`, this keeps the focus on the button.
  byId("previous").ariaDisabled = !(list?.starts.length > 1);
  byId("next").ariaDisabled = !list?.page?.next;
}

function renderDetail() {
  patch(byId("detail"), detail?.render()
    ?? h("div.empty", h("h2", "No key selected"), note("Select a key to see its value and where it is stored.")));
}

function select(key) {
  detail = key === null ? null : new KeyDetail(keys, key, renderDetail);
  renderDetail();
  renderList();
  if (detail) byId("detail").focus();
}

function closeDetail() {
  const row = byId("keys").querySelector("[aria-current=true]");
  select(null);
  (row ?? byId("prefix")).focus();
}

function edit(key, expected, isDelete) {
  const edited = keys;
  const onDone = (writtenKey) => {
    if (keys !== edited) return;
    patch(byId("announcer"), isDelete ? "Deleted" : "Saved");
    list?.invalidate();
    select(writtenKey);
  };
  patch(byId("announcer"));
  openEditor({ keys, key, expected, isDelete, onDone });
}

function tick() {
  // A hidden tab gives up its watch, because a browser allows only a few connections to each server.
  const isLive = !document.hidden && !byId("pause").checked;
  list?.tick(isLive);
  if (isLive) detail?.tick();
}

/** What each button does, by its id. */
const ACTIONS = {
  reveal() {
    byId("show-keys").click();
    byId("prefix").focus();
  },
  retry: reset,
  previous: () => showPage(list.starts.slice(0, -1), list.end),
  next: () => showPage([...list.starts, list.page.next], list.end),
  "other-kind": () => document.querySelector("[name=kind]:not(:checked)").click(),
  inspect: () => select(prefix()),
  close: closeDetail,
  "new-key": () => edit(prefix(), null, false),
  edit: () => edit(detail.key, detail.entry.result, false),
  delete: () => edit(detail.key, detail.entry.result, true),
};

document.addEventListener("click", ({ target }) => {
  const button = target.closest("button:not([aria-disabled=true])");
  if (!button) return;

  if (button.matches("#keys button")) {
    select(fromHex(button.parentElement.dataset.key));
  } else if (button.dataset.format) {
    detail.format = button.dataset.format;
    renderDetail();
  } else {
    ACTIONS[button.id]?.();
  }
});
byId("keys").addEventListener("keydown", (event) => {
  const rows = [...byId("keys").querySelectorAll("button")];
  const index = rows.indexOf(event.target);
  const row = rows[{ ArrowUp: index - 1, ArrowDown: index + 1, Home: 0, End: rows.length - 1 }[event.key]];
  if (!row) return;
  event.preventDefault();
  row.focus();
});
byId("detail").addEventListener("keydown", ({ key }) => {
  if (key === "Escape") closeDetail();
});
byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  search();
});
byId("search").addEventListener("input", ({ target }) => {
  clearTimeout(typingTimer);
  if (target.matches("#prefix, #prefix-escaped, #range")) {
    typingTimer = setTimeout(search, TYPING_DELAY_MS);
  } else {
    reset();
  }
});
byId("show-keys").addEventListener("change", reset);
byId("pause").addEventListener("change", () => {
  tick();
  renderList();
});
setInterval(tick, TICK_MS);
reset();

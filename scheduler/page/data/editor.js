// The dialog that creates, edits or deletes a key. Every write is a compare-and-swap against a value that this dialog
// has shown, whatever the rest of the page has read since.

import { byId, h, patch } from "../dom.js";
import { KeyField, fromHex, fromText, isEditableText, toHex, toText } from "./bytes.js";
import { detectFormat, errorNotice, valueView } from "./values.js";

const dialog = byId("editor");
const form = byId("editor-form");
const keyField = new KeyField(byId("editor-key"), byId("editor-escaped"));
const valueField = byId("editor-value");
const message = byId("editor-message");

/** The arguments of `openEditor`, with `syntax` and `isSaving`. It is null while the dialog is closed. */
let edit = null;

/** `expected` is a result of `Keys.get`, or null for a new key. `onDone` receives the key that was written. */
export function openEditor({ keys, key, expected, isDelete, onDone }) {
  const value = expected?.value ?? "";
  edit = { keys, expected, isDelete, onDone, isSaving: false };
  keyField.key = key;
  keyField.isReadOnly = expected !== null;
  valueField.readOnly = isDelete;
  showValue(value, isEditableText(value) ? detectFormat(value) : "hex");
  patch(message);
  patch(byId("editor-hint"), expected
    ? "Succeeds only if the value has not changed meanwhile."
    : "Succeeds only if the key does not exist yet.");

  dialog.showModal();
  if (isDelete) {
    setLabels("Delete this key?", "Delete", "danger");
    byId("editor-cancel").focus();
  } else if (expected) {
    setLabels("Edit value", "Save", "primary");
    valueField.focus();
  } else {
    setLabels(`New ${keys.kind === "raw" ? "raw" : "transactional"} key`, "Create", "primary");
  }
}

function setLabels(title, action, style) {
  patch(byId("editor-title"), title);
  patch(byId("editor-submit"), action);
  byId("editor-submit").className = `button ${style}`;
}

function showValue(value, syntax) {
  if (syntax !== "hex" && !isEditableText(value)) throw new Error("these bytes can only be edited as hex");
  valueField.value = syntax === "hex" ? toHex(value, " ").trim() : toText(value);
  form.elements.syntax.value = syntax;
  edit.syntax = syntax;
}

const typedValue = () => edit.syntax === "hex" ? fromHex(valueField.value) : fromText(valueField.value);

async function save() {
  const key = keyField.key;
  const value = edit.isDelete ? null : typedValue();
  if (value !== null && edit.syntax === "json") JSON.parse(valueField.value);

  const started = edit;
  try {
    await started.keys.compareAndSwap(key, started.expected, value);
  } catch (error) {
    if (error.status === 412) {
      const current = await started.keys.get(key);
      if (edit === started) showConflict(key, current);
      return;
    }
    // A reverse proxy reports a lost response with 502.
    if ([undefined, 502, 504].includes(error.status)) {
      throw new Error(`the change may or may not have been applied: ${error.message}`);
    }
    throw error;
  }

  if (edit === started) dialog.close();
  started.onDone(key);
}

/** Keeps the draft, shows the current value, and lets the user replace exactly that one. */
function showConflict(key, current) {
  edit.expected = current;
  keyField.key = key;
  keyField.isReadOnly = true;
  setLabels("Conflict", edit.isDelete ? "Delete anyway" : "Save anyway", "danger");
  patch(byId("editor-hint"), "Succeeds only if the key does not change again.");
  patch(message,
    h("p.notice.warning", `Nothing was written, because the key ${current ? "now has this value:" : "was deleted."}`),
    current && valueView(current.value, detectFormat(current.value)));
  // A repeated Enter must not confirm what the user has not read.
  byId("editor-cancel").focus();
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const started = edit;
  if (started.isSaving) return;

  started.isSaving = true;
  patch(message, h("p.quiet", "Writing…"));
  try {
    await save();
  } catch (error) {
    if (edit === started) patch(message, errorNotice(error));
  }
  started.isSaving = false;
});

form.addEventListener("change", ({ target }) => {
  if (target.name !== "syntax") return;
  try {
    showValue(typedValue(), target.value);
  } catch (error) {
    form.elements.syntax.value = edit.syntax;
    patch(message, errorNotice(error));
  }
});

// The second half of a double click must not confirm a conflict either.
byId("editor-submit").addEventListener("click", (event) => {
  if (event.detail > 1) event.preventDefault();
});
byId("editor-cancel").addEventListener("click", () => dialog.close());
dialog.addEventListener("close", () => {
  // The event is delayed, so the dialog may be open again.
  if (dialog.open) return;
  edit = null;
  form.reset();
  patch(message);
});

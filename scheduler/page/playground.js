// The controls of a playground. In any other cluster they stay hidden, and the scheduler refuses them.

import { byId, h, patch } from "./dom.js";
import { capitalised, count, plural } from "./format.js";
import { pill } from "./parts.js";

const STATES = {
  running: { tone: "well", actions: ["stop", "isolate"] },
  isolated: { tone: "warning", actions: ["stop", "reconnect"] },
  stopped: { tone: "fault", actions: ["start"] },
};

/** The latest status: `undefined` before the first response, and `null` if the cluster is not a playground. */
let status;
let isBusy = false;
/** The error of the latest action. */
let failure = null;
/** Counts the completed actions, so that a slow poll cannot overwrite the status that an action has returned. */
let actionCount = 0;

/** Updates the controls. It ignores failures, which the page's other requests report. */
export async function refreshPlayground(get) {
  if (status === null) return;
  const countBefore = actionCount;
  const latest = await get("playground").catch(() => status);
  if (countBefore === actionCount) status = latest;
  render();
}

async function send(action) {
  isBusy = true;
  failure = null;
  render();
  try {
    const response = await fetch("page/playground", { method: "POST", body: JSON.stringify(action) });
    const body = await response.json();
    if (!response.ok) throw new Error(body.error);
    status = body;
  } catch (error) {
    failure = capitalised(error.message);
  }
  actionCount += 1;
  isBusy = false;
  render();
}

// `aria-disabled` keeps the keyboard focus on a button, which `disabled` would lose.
const button = (action, text, attributes = {}) =>
  h("button.button", { "data-action": action, "aria-disabled": isBusy, ...attributes }, text);

function storeControls({ id, state }) {
  const { tone, actions } = STATES[state];
  return h("li.bar", { "data-key": id },
    h("span", h("b", `Store ${id} `), pill(tone, capitalised(state))),
    h("span.bar", actions.map((action) =>
      button(action, capitalised(action), { "data-store": id, "aria-label": `${capitalised(action)} store ${id}` }))));
}

function render() {
  byId("playground").hidden = !status;
  if (!status) return;

  const { stores, load } = status;
  patch(byId("playground"),
    h("div.bar",
      h("h2", "Playground"),
      load && h("span.quiet.small", `${plural(load.committed, "transaction")} committed, ${count(load.failed)} failed`),
      h("span.bar", { "data-key": "actions" },
        button("load", load ? "Stop sample load" : "Start sample load", { "data-switch": load ? "off" : "on" }),
        button("add", "Add a store"))),
    h("ul", stores.map(storeControls)),
    load?.error && h("p.small", { "data-key": "load" }, `The sample load is failing: ${load.error}`),
    failure && h("p.small", { role: "alert" }, failure));
}

byId("playground").addEventListener("click", ({ target: { dataset } }) => {
  if (!dataset.action || isBusy) return;
  send({ action: dataset.action, store: dataset.store && Number(dataset.store), switch: dataset.switch });
});

// What has happened, the newest first.

import { h } from "../dom.js";
import { capitalised, dateAndTime } from "../format.js";
import { details, note, pill } from "../parts.js";

const SHOWN = 8;

export const events = {
  id: "events",
  title: "Events",
  render: ({ overview: { events } }) => events.length === 0 ? note("None yet.") : h("div.stack",
    list(events.slice(0, SHOWN)),
    events.length > SHOWN && details(`${events.length - SHOWN} earlier`, list(events.slice(SHOWN)))),
};

const list = (events) => h("ol.rows", events.map(({ at_ms, level, text }) =>
  h("li.event", { "data-key": `${at_ms} ${text}` },
    h("span.quiet.small", dateAndTime(at_ms)),
    h("p", text),
    level !== "info" && pill(level, capitalised(level)))));

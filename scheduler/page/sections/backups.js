// Scheduled backups and what can be restored from them; the lag of a standby; unfinished restores.

import { h } from "../dom.js";
import { ago, capitalised, count, dateAndTime, seconds } from "../format.js";
import { command, details, facts, note, pill } from "../parts.js";

export const backups = {
  id: "backups",
  title: "Backups",
  isWide: true,
  render({ overview: { backups: state, now_ms } }) {
    return h("div.cards",
      state.replaced_by && replacedCard(state),
      state.standby && standbyCard(state),
      state.schedule && [scheduleCard(state, now_ms), windowCard(state, now_ms)],
      !state.schedule && !state.standby && emptyCard(state),
      state.restore_count > 0 && restoresCard(state, now_ms));
  },
};

/** `fault` is a word or two beside the title, if something is wrong. */
const card = (title, fault, ...content) =>
  h("div.card.stack", { "data-key": title }, h("div.bar", h("h3", title), fault && pill("fault", fault)), content);

const problem = (label, reason) => reason && h("p", h("b", `${label}: `), reason);

const lag = ({ lag_seconds }) => lag_seconds === null ? "starting" : seconds(lag_seconds);

const emptyCard = (state) => card("No backups are scheduled", null,
  note("Replicas do not protect against deleting data by mistake, or against losing the whole cluster."),
  command(state.command));

const replacedCard = (state) => card("Replaced", "Refuses writes",
  h("p", `${state.replaced_by} was promoted. Point all clients at it.`));

const standbyCard = (state) => card("Standby", null,
  h("p.quiet", h("code", state.standby.url)),
  facts({ "Standby lag": lag(state.standby) }),
  problem("Last error", state.standby.error),
  details("Commands", command(state.command)));

function scheduleCard(state, nowMs) {
  const { url, interval_seconds, keep_seconds, last_backup_ms, error, refusal, log } = state.schedule;
  return card("Schedule", refusal ? "Stopped" : error && "Failed",
    h("p.quiet", h("code", url)),
    facts({
      Every: seconds(interval_seconds),
      Kept: keep_seconds === null ? "forever" : `for ${seconds(keep_seconds)}`,
      "Last backup": last_backup_ms === null ? "none yet" : ago(last_backup_ms, nowMs),
      "Log lag": log ? lag(log) : "no log",
    }),
    refusal
      ? problem("Stopped", refusal)
      : [problem("The last backup failed", error), problem("Last error of the log", log?.error)],
    details("Commands", command(state.command)));
}

function windowCard(state, nowMs) {
  const { oldest_backup_ms, recovery_point: point, damage, error } = state.window;
  const time = (ms) => ms === null ? "none" : [dateAndTime(ms), h("p.quiet.small", ago(ms, nowMs))];
  return card("Restorable window", damage && "Gap",
    point.checked_ms === null
      ? note("The location has not been checked yet.")
      : facts({
        "Oldest backup": time(oldest_backup_ms),
        "Recovery point": time(point.time_ms),
        Checked: ago(point.checked_ms, nowMs),
      }),
    problem("Damage", damage),
    problem("The last check failed", error),
    h("p.quiet.small", "The recovery point is the newest moment that can be restored. Older backups are not checked."));
}

function restoresCard({ restores, restore_count }, nowMs) {
  const row = ({ description, is_running, updated_ms }) => h("li",
    h("div.bar",
      h("p", capitalised(description)),
      is_running ? pill("warning", "Running") : pill("fault", "Interrupted")),
    !is_running && h("p.quiet.small", `Last active ${ago(updated_ms, nowMs)}. Repeat its command to resume it.`));
  return card("Unfinished restores", null,
    h("ul.rows", restores.map(row)),
    restore_count > restores.length && note(`And ${count(restore_count - restores.length)} more.`));
}

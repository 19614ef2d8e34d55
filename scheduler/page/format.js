// Numbers as short text.

const NUMBER = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const ROUNDED = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const TIME = new Intl.DateTimeFormat("en", {
  month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23",
});
/** Formatting a later time throws. */
const LATEST_MS = 8.64e15;

export const count = (number) => NUMBER.format(number);

export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

export const rate = (number) => `${number < 10 ? Number(number.toFixed(1)) : count(number)}/s`;

export const bytes = (number) => scaled(Math.round(number), 1024, ["B", "KiB", "MiB", "GiB", "TiB", "PiB"]);

export const byteRate = (number) => `${bytes(number)}/s`;

export const mebibytes = (number) => bytes(number * 2 ** 20);

export const cores = (number) => `${Number(number.toFixed(2))} core${number === 1 ? "" : "s"}`;

export const micros = (number) => scaled(number, 1000, ["µs", "ms", "s"]);

export function seconds(number) {
  const [length, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([span]) => number >= 2 * span) ?? [1, "s"];
  return `${Math.max(0, Math.round(number / length))} ${unit}`;
}

/** `nowMs` is the scheduler's time: the browser's clock may differ. */
export const ago = (thenMs, nowMs) => `${seconds((nowMs - thenMs) / 1000)} ago`;

/** In the time zone of the browser. */
export const dateAndTime = (ms) => TIME.format(Math.min(ms, LATEST_MS));

export const capitalised = (text) => text.charAt(0).toUpperCase() + text.slice(1);

function scaled(number, step, units) {
  const power = Math.min(units.length - 1, Math.floor(Math.log(Math.max(1, number)) / Math.log(step)));
  return `${ROUNDED.format(number / step ** power)} ${units[power]}`;
}

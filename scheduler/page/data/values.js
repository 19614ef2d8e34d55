// Displays keys and values. They are untrusted, so they only ever become text nodes, and only up to a limit.

import { h } from "../dom.js";
import { bytes as size, capitalised } from "../format.js";
import { formatKey, readable, toHex, toText } from "./bytes.js";

const SHOWN_BYTES_MAX = 64 << 10;
const PREVIEW_BYTES_MAX = 120;
const HEX_ROW_BYTES = 16;
/** Without a limit, the indentation of deeply nested JSON would grow quadratically. */
const INDENT_MAX = 20;
/** Longer JSON is not coloured, because so many elements would make the page slow. */
const COLOURED_TOKENS_MAX = 2000;
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[\w.+-]+|\S/gs;

export const FORMATS = { text: "Text", json: "JSON", hex: "Hex" };

export const keyName = (key) => key === "" ? h("i", "(empty key)") : formatKey(key);

export const preview = (value) => readable(value.slice(0, PREVIEW_BYTES_MAX)).replace(/\s+/g, " ");

export const errorNotice = (error) => h("p.notice.fault", capitalised(error.message));

function isJson(value) {
  try {
    JSON.parse(toText(value) ?? "");
    return true;
  } catch {
    return false;
  }
}

/** Returns the format that suits a value. */
export function detectFormat(value) {
  if (/[\0-\x08]/.test(value) || toText(value) === null) return "hex";
  return value.length <= SHOWN_BYTES_MAX && /^\s*[{[]/.test(value) && isJson(value) ? "json" : "text";
}

export function valueView(value, format) {
  if (value === "") return h("p.quiet", "The value is empty.");

  const shown = value.slice(0, SHOWN_BYTES_MAX);
  if (format === "json" && !isJson(shown)) {
    const reason = shown === value ? "is not valid JSON" : "is too large to format";
    return [valueView(value, "text"), h("p.quiet.small", `The value ${reason}, so it is shown as text.`)];
  }

  const render = { text: readable, json: indentedJson, hex: hexDump }[format];
  return [
    h(`pre.value.${format}`, { tabindex: 0, role: "group", "aria-label": "Value" }, render(shown)),
    shown !== value && h("p.quiet.small", `Showing the first ${size(shown.length)} of ${size(value.length)}.`),
  ];
}

/** Indents valid JSON token by token. Parsing it would round large numbers and drop duplicate names. */
function indentedJson(value) {
  const tokens = value.match(JSON_TOKEN);
  const isColoured = tokens.length <= COLOURED_TOKENS_MAX;
  const output = [];
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;

  for (const [index, token] of tokens.entries()) {
    if (token.startsWith('"')) {
      const selector = tokens[index + 1] === ":" ? "span.json-name" : "span.json-string";
      output.push(isColoured ? h(selector, readable(token)) : readable(token));
    } else if (token === "{" || token === "[") {
      depth += 1;
      output.push(token + newLine());
    } else if (token === "}" || token === "]") {
      depth -= 1;
      output.push(newLine() + token);
    } else if (token === ",") {
      output.push(token + newLine());
    } else {
      output.push(token === ":" ? ": " : token);
    }
  }
  return isColoured ? output : output.join("");
}

function hexDump(value) {
  const lines = [];
  for (let offset = 0; offset < value.length; offset += HEX_ROW_BYTES) {
    const row = value.slice(offset, offset + HEX_ROW_BYTES);
    const digits = toHex(row, " ").padEnd(3 * HEX_ROW_BYTES);
    lines.push(`${offset.toString(16).padStart(4, "0")} ${digits}  ${row.replace(/[^ -~]/g, ".")}`);
  }
  return lines.join("\n");
}

// Converts keys and values to text and back.
//
// The Data view holds bytes in "byte strings", with one character from 0 to 255 for each byte. These compare and sort
// exactly like keys.

const ENCODER = new TextEncoder();
const DECODER = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** A candidate for a UTF-8 sequence, or any other byte that is not ASCII. */
const NON_ASCII = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[\x80-\xff]/g;
/** Characters that cannot be seen, or that reorder their neighbours, except for spaces, tabs and line feeds. */
const INVISIBLE = /(?![ \t\n])[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/gu;
/** A call can take only so many arguments. */
const CHUNK_BYTES = 8192;

export function fromArray(array) {
  let bytes = "";
  for (let offset = 0; offset < array.length; offset += CHUNK_BYTES) {
    bytes += String.fromCharCode(...array.subarray(offset, offset + CHUNK_BYTES));
  }
  return bytes;
}

export const toArray = (bytes) => new Uint8Array(bytes.length).map((_, index) => bytes.charCodeAt(index));

export const fromText = (text) => fromArray(ENCODER.encode(text));

/** Decodes a key or value in a response of the HTTP API. */
export const fromJson = (data) => typeof data === "string" ? fromText(data) : atob(data.base64);

/** Returns null unless the bytes are valid UTF-8. */
export function toText(bytes) {
  try {
    return DECODER.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/** Whether a text area can hold these bytes unchanged. It would, for example, drop carriage returns. */
export const isEditableText = (bytes) => !/[\0-\x08\x0b-\x1f\x7f]/.test(bytes) && toText(bytes) !== null;

/** Writes each byte as `prefix` and two hexadecimal digits. */
export const toHex = (bytes, prefix) =>
  bytes.replace(/./gs, (byte) => prefix + byte.charCodeAt(0).toString(16).padStart(2, "0"));

export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 !== 0 || /[^0-9a-f]/i.test(digits)) {
    throw new Error("each byte needs two hexadecimal digits");
  }
  return digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16)));
}

const escaped = (bytes) => toHex(bytes, "\\x");

/** Returns text for display, with `\xNN` for each byte of invalid UTF-8 and of invisible characters. */
export const readable = (bytes) => bytes
  .replace(NON_ASCII, (sequence) => toText(sequence) ?? escaped(sequence))
  .replace(INVISIBLE, (character) => escaped(fromText(character)));

/** Returns a key as one line for display. */
export const formatKey = (key) => readable(key).replace(/[\t\n]|^ | $/g, escaped);

/** A text field for a key, with a checkbox that turns escapes on: `\xNN` for a byte, and `\\` for a backslash. */
export class KeyField {
  constructor(input, checkbox) {
    this.input = input;
    this.checkbox = checkbox;
  }

  get key() {
    const typed = fromText(this.input.value);
    if (!this.checkbox.checked) return typed;
    return typed.replace(/\\\\|\\x([0-9a-fA-F]{2})/g, (_, digits) => digits ? fromHex(digits) : "\\");
  }

  /** Turns escapes on only for a key that cannot be shown without them. */
  set key(key) {
    this.checkbox.checked = fromText(formatKey(key)) !== key;
    this.input.value = formatKey(this.checkbox.checked ? key.replaceAll("\\", "\\\\") : key);
  }

  set isReadOnly(isReadOnly) {
    this.input.readOnly = isReadOnly;
    this.checkbox.disabled = isReadOnly;
  }
}

/** Returns the part of a range whose keys begin with `prefix`, or null if there is none. An empty end is unbounded. */
export function withPrefix(range, prefix) {
  const prefixEnd = prefix.replace(/\xff+$/, "").replace(/.$/s, (last) => String.fromCharCode(last.charCodeAt(0) + 1));
  const start = prefix > range.start ? prefix : range.start;
  const end = [prefixEnd, range.end].filter(Boolean).sort()[0] ?? "";
  return end === "" || start < end ? { start, end } : null;
}

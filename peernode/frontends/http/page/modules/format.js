// Converts between bytes, text and URLs. Keys and values are kept as byte strings, with one character for each byte.

const PREVIEW_CHARS = 80;
// Characters that are not drawn or that reorder the text around them, except tabs and line endings. Joiners and variation
// selectors belong to many emoji and scripts, so they are kept after a visible character that is not ASCII.
const INVISIBLE =
  /(?![\t\n]|\r\n|(?<=[^\0-\x7f\p{C}\p{DI}]\ufe0f?)[\u200c\u200d\ufe0e\ufe0f]|\ufe0f\u20e3)[\p{Cc}\p{Cs}\p{Zl}\p{Zp}\p{DI}\ufff9-\ufffb]/gu;
const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const number = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 }).format;
export const exact = new Intl.NumberFormat("en").format;
export const clock = (ms) => new Date(ms).toLocaleTimeString();
export const moment = (ms) => new Date(ms).toLocaleString(undefined, { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit" });
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const countedExactly = (count, noun) => `${exact(count)} ${noun}${count === 1 ? "" : "s"}`;

export function duration(ms) {
  const [unit, size] = [["d", 864e5], ["h", 36e5], ["min", 6e4]].find(([, it]) => ms >= 2 * it) ?? ["s", 1e3];
  return `${Math.round(ms / size)} ${unit}`;
}

export const toBytes = (text) => Array.from(new TextEncoder().encode(text), (it) => String.fromCharCode(it)).join("");
export const toHex = (bytes, mark) => [...bytes].map((it) => mark + it.charCodeAt().toString(16).padStart(2, "0")).join("");
export const fromHex = (digits) => digits.replace(/../g, (it) => String.fromCharCode(parseInt(it, 16)));

// Returns null if the bytes are not UTF-8.
export function toText(bytes) {
  try {
    return UTF8.decode(Uint8Array.from(bytes, (it) => it.charCodeAt()));
  } catch {
    return null;
  }
}

// The API sends bytes as text, or in base64 under another name.
export const bytesOf = (item, field) => (item[`${field}_b64`] ? atob(item[`${field}_b64`]) : toBytes(item[field] ?? ""));

function escapeChar(char) {
  const digits = char.codePointAt().toString(16);
  return char < "\x80" ? toHex(char, "\\x") : digits.length > 4 ? `\\u{${digits}}` : `\\u${digits.padStart(4, "0")}`;
}

export const escapeInvisible = (text) => text.replace(INVISIBLE, escapeChar);

// Shows a name on one line. Line endings and bytes that are not text are escaped too, so that different keys look different.
export function display(bytes) {
  const text = toText(bytes);
  return text === null ? bytes.replace(/[^ -~]/g, (it) => toHex(it, "\\x")) : escapeInvisible(text).replace(/[\t\r\n]/g, escapeChar);
}

// Converts the text of a field that was filled with `display(prefix)`. Only the escapes of that prefix stand for bytes.
export const typedBytes = (typed, prefix) =>
  (typed.startsWith(display(prefix)) ? prefix + toBytes(typed.slice(display(prefix).length)) : toBytes(typed));

export function preview(item, field, charsMax = PREVIEW_CHARS) {
  const text = item[field] ?? display(bytesOf(item, field).slice(0, 4 * charsMax + 1));
  return text.length > charsMax ? `${text.slice(0, charsMax).replace(/\p{Cs}$/u, "")}…` : text;
}

// `keyspace` is text, and the other fields are byte strings, which URLSearchParams cannot represent.
export const toQuery = ({ keyspace = "", ...fields }) =>
  Object.entries({ keyspace: toBytes(keyspace), ...fields })
    .filter(([, value]) => value)
    .map(([name, value]) => `${name}=${`${value}`.replace(/[^\w./:~-]/g, (it) => toHex(it, "%"))}`)
    .join("&");

export function fromQuery(query) {
  const unquote = (value) => toBytes(value).replace(/%([\da-f]{2})/gi, (_, digits) => fromHex(digits));
  const fields = Object.fromEntries([...query.matchAll(/(\w+)=([^&]*)/g)].map(([, name, value]) => [name, unquote(value)]));
  return { ...fields, keyspace: toText(fields.keyspace ?? "") };
}

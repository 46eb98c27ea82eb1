// Finds the first mistake in a JSON text (RFC 8259). The errors of `JSON.parse` often have no position.

const SPACE = /[ \t\r\n]*/y;
const UNCLOSED_STRING = /"(?:[^"\\\0-\x1f]+|\\["\\/bfnrt]|\\u[\da-fA-F]{4})*/y;
const LITERAL = /true|false|null|-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?/y;
const CLOSERS = { "{": "}", "[": "]" };

// Returns the index of the character at which the text stops being JSON, or null if all of it is JSON.
export function jsonErrorIndex(text) {
  let index = text.startsWith("\ufeff") ? 1 : 0;
  const closers = [];
  function skip(pattern) {
    pattern.lastIndex = index;
    const isFound = pattern.test(text);
    if (isFound) index = pattern.lastIndex;
    return isFound;
  }
  const peek = () => skip(SPACE) && text[index];
  const take = (char) => peek() === char && ++index;
  const takeString = () => peek() === '"' && skip(UNCLOSED_STRING) && text[index] === '"' && ++index;
  for (;;) {
    if (closers.at(-1) === "}" && !(takeString() && take(":"))) return index;
    const closer = CLOSERS[peek()];
    if (closer) {
      index++;
      if (!take(closer)) {
        closers.push(closer);
        continue;
      }
    } else if (!(peek() === '"' ? takeString() : skip(LITERAL))) return index;
    while (closers.length && take(closers.at(-1))) closers.pop();
    if (!closers.length) return peek() === undefined ? null : index;
    if (!take(",")) return index;
  }
}

// A bare number or word, such as 30 or true, is as likely to be plain text.
export const isJsonDocument = (text) => /^\s*["[{]/.test(text) && jsonErrorIndex(text) === null;

// Shows a whole value, and marks the words in which it differs from another.

import { html } from "./dom.js";
import { bytesOf, display, escapeInvisible } from "./format.js";

const WORD = /[\p{L}\p{N}\p{M}\p{So}\p{Sk}\u200c\u200d]+|\r\n|./gsu;
const CELLS_MAX = 1 << 20; // beyond this, everything from the first difference to the last is marked

export const hasValue = (item) => typeof (item?.value ?? item?.value_b64) === "string";
const wordsOf = (item) => escapeInvisible(item.value ?? display(bytesOf(item, "value"))).match(WORD) ?? [];

export function valueBlock(item, other) {
  const words = wordsOf(item), runs = [];
  if (!words.length) return html("p", { class: "faint" }, "(an empty value)");
  const isCommon = hasValue(other) ? commonWords(words, wordsOf(other)) : words.map(() => true);
  words.forEach((word, index) => {
    if (isCommon[index] !== runs.at(-1)?.isCommon) runs.push({ isCommon: isCommon[index], text: "" });
    runs.at(-1).text += word;
  });
  return html("pre", {}, runs.map((it) => (it.isCommon ? it.text : html("mark", {}, it.text))));
}

// Returns for each of `words` whether it belongs to their longest common subsequence with `others`.
function commonWords(words, others) {
  const shorter = Math.min(words.length, others.length);
  let start = 0, tail = 0;
  while (start < shorter && words[start] === others[start]) start++;
  while (start + tail < shorter && words.at(-1 - tail) === others.at(-1 - tail)) tail++;
  const rows = words.length - start - tail, columns = others.length - start - tail, width = columns + 1;
  const isCommon = words.map((_, index) => index < start || index >= start + rows);
  if (rows * columns > CELLS_MAX) return isCommon;
  const lengths = new Uint16Array((rows + 1) * width), isEqual = (row, column) => words[start + row] === others[start + column];
  for (let row = rows - 1; row >= 0; row--) {
    for (let column = columns - 1; column >= 0; column--) {
      const cell = row * width + column;
      lengths[cell] = isEqual(row, column) ? lengths[cell + width + 1] + 1 : Math.max(lengths[cell + width], lengths[cell + 1]);
    }
  }
  for (let row = 0, column = 0; row < rows && column < columns;) {
    if (isEqual(row, column)) {
      isCommon[start + row++] = true;
      column++;
    } else if (lengths[(row + 1) * width + column] >= lengths[row * width + column + 1]) row++;
    else column++;
  }
  return isCommon;
}

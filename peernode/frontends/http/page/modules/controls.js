// Keeps a control from acting twice, or on something that the user has had no time to see.

import { byId } from "./dom.js";

const SETTLE_MS = 500; // the usual limit for a double click
const timers = new Map();

// Makes the buttons of an element ignore the pointer for a moment, because their subjects have just changed.
// The keyboard needs no such pause: the focus never passes to a button with another subject.
export function settle(id) {
  clearTimeout(timers.get(id));
  byId(id).toggleAttribute("data-settling", true);
  timers.set(id, setTimeout(() => byId(id).removeAttribute("data-settling"), SETTLE_MS));
}

// Returns a function that runs `action`, unless its last run is still pending.
export function oneAtATime(action) {
  let isPending = false;
  return async (...parameters) => {
    if (isPending) return;
    isPending = true;
    try {
      await action(...parameters);
    } finally {
      isPending = false;
    }
  };
}

function ignore(event) {
  event.preventDefault();
  event.stopPropagation();
}

// A double click counts as one click, and a key that is held down as one press, whichever button the repetition hits.
export function initControls() {
  addEventListener("click", (event) => event.detail > 1 && event.target.closest("button") && ignore(event), true);
  addEventListener("keydown", (event) => {
    const isNewline = event.target.matches("textarea") && !event.ctrlKey && !event.metaKey;
    if (event.repeat && event.key === "Enter" && !isNewline) ignore(event);
  }, true);
}

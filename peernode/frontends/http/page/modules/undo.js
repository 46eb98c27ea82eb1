// Remembers the latest writes of this page, so that they can be undone in reverse order.
//
// An undo is a conditional write: the key must still have the version that the write gave it, or be absent if the
// write deleted it or its TTL has ended.

import { errorText, write } from "./api.js";
import { settle } from "./controls.js";
import { setText, setVisible } from "./dom.js";
import { bytesOf, display } from "./format.js";

const STEPS_MAX = 20;
const CONDITION_FAILED = ["conflict", "exists", "not_found"];

// Each step is { keyspace, key, before, version, expiresMs, requestId }. `before` is the key as it was read, and `version`
// the one that was written. Either is null if the key was absent. With `requestId`, an undo whose response was lost can
// be repeated.
let steps = [];

// A write stores a plain value, so it cannot restore the increments of a counter, the members of a collection or the
// owner of an ephemeral key. Under `fww`, it cannot restore the rank of a write, and a delete also removes later claims.
export const canUndo = ({ type, expires_in_ms, policy }) => type === "string" && expires_in_ms !== 0 && policy !== "fww";

export function remember(step, ttlMs) {
  const requestId = crypto.getRandomValues(new Uint32Array(4)).join().padEnd(16);
  steps.push({ ...step, requestId, expiresMs: ttlMs ? Date.now() + ttlMs : Infinity });
  if (steps.length > STEPS_MAX) steps.shift();
  showButton();
}

// Returns the last step with the `outcome` of undoing it, and the session `token` if it `isUndone`.
export async function undoLast() {
  const step = steps.at(-1), result = await restore(step), isRefused = CONDITION_FAILED.includes(result.code) || result.isExpired;
  if (result.detail && !isRefused) return { ...step, outcome: errorText(result) }; // the user can try again
  steps = steps.filter((it) => it !== step);
  showButton();
  if (isRefused) {
    const reason = result.isExpired ? "the earlier value would have expired by now" : "the key has changed in the meantime";
    return { ...step, outcome: `Cannot undo ${describe(step)}, because ${reason}.` };
  }
  // The restored value has a new version, which the step that first wrote it must now expect.
  const previous = steps.findLast((it) => it.keyspace === step.keyspace && it.key === step.key);
  if (step.before && previous?.version === step.before.version) previous.version = result.version;
  return { ...step, outcome: `Undid ${describe(step)}.`, isUndone: true, token: result.token };
}

function restore(step) {
  const { before, version, requestId: request_id } = step;
  if (!before) return write("kv.delete", step, { if_version: version, request_id, decide: "available" });
  const condition = version && Date.now() < step.expiresMs ? { if_version: version } : { if_absent: true };
  const ttl_ms = before.expires_in_ms ? before.readMs + before.expires_in_ms - Date.now() : null;
  if (ttl_ms !== null && ttl_ms <= 0) return { isExpired: true };
  return write("kv.put", step, { value_b64: btoa(bytesOf(before, "value")), ttl_ms, request_id, decide: "available", ...condition });
}

const describe = ({ keyspace, key, before, version }) =>
  `${!before ? "creating" : version ? "saving" : "deleting"} ${display(key)}${keyspace === "default" ? "" : ` in ${keyspace}`}`;

function showButton() {
  settle("undo");
  setVisible({ undo: steps.length });
  if (steps.length) setText("undo", `Undo ${describe(steps.at(-1))}`);
}

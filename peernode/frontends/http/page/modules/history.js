// Shows the earlier values of the open key, and the recent changes below the selected prefix.
// Both need the grant to write, so that a user who may only read sees no former passwords.

import { cached, errorText, isInternal, may, readPages } from "./api.js";
import { settle } from "./controls.js";
import { hasValue, valueBlock } from "./differences.js";
import { byId, faint, html, line, link, note, setVisible, show } from "./dom.js";
import { bytesOf, countedExactly, display, preview, toQuery } from "./format.js";

const RECORDS_MAX = 1000, CHANGES_MAX = 200, MAX_AGE_MS = 5000, FORBIDDEN = 403;

const records = cached(MAX_AGE_MS), changes = cached(MAX_AGE_MS);
let opened, shown = [], shownId, selected = {}, after = "", next = "", round = 0;

const mayList = (keyspace, prefix) => may("write", keyspace, prefix) && !isInternal(keyspace);
const newestFirst = (items) => [...items].reverse().sort((one, other) => other.at_ms - one.at_ms);
const idOf = (record) => toQuery({ version: record.version, at: record.at_ms, node: encodeURIComponent(record.node) });
const describe = ({ change, at_ms, user, node }) => `${change} ${new Date(at_ms).toLocaleString()}${user ? ` by ${user}` : ""} on ${node}`;
const missingValue = (record) => `(a value of ${countedExactly(record.size, "byte")}, which was not kept)`;

export const recordOf = (button) => shown.find((it) => idOf(it) === button.dataset.id);

export function forgetHistory() {
  records.clear();
  changes.clear();
}

// Shows the history of the key in the editor's `form`. Differences from the form's value are marked.
export async function refreshHistory(form) {
  const { keyspace, key, item, canRestore } = form, isListed = key && item && mayList(keyspace, key);
  if (opened !== form) setVisible({ history: false });
  opened = form;
  if (!isListed) return;
  const page = await records.get(toQuery({ keyspace, key, version: item.version }), () => readPages("v1/history", { keyspace, key }, "", RECORDS_MAX));
  if (opened !== form) return;
  setVisible({ history: page.status !== FORBIDDEN, erase: page.items.length });
  const id = JSON.stringify([keyspace, key, item.version, canRestore, page.items.map(idOf), page.detail]);
  if (id === shownId) return;
  shown = newestFirst(page.items).map((record) => ({ ...record, loadedMs: Date.now() }));
  shownId = id;
  settle("history");
  show("records", [
    ...shown.map((record) => html("li", { class: "sibling" },
      html("div", {}, hasValue(record) ? valueBlock(record, item) : html("p", {}, missingValue(record)), faint(describe(record))),
      canRestore && hasValue(record)
        && html("button", { type: "button", "aria-label": `Restore ${preview(record, "value", 20)}, ${describe(record)}`, "data-id": idOf(record) }, "Restore"))),
    page.next && note("There are later records. To see all, run: peernode kv history"),
  ], errorText(page) ?? "No earlier values are recorded.");
}

// Records are read in key order, so each page covers a range of keys, and is sorted by time.
export async function refreshChanges(selection) {
  const thisRound = ++round, { keyspace, prefix } = selection, periodMs = Number(byId("period").value);
  if (keyspace !== selected.keyspace || prefix !== selected.prefix) after = "";
  selected = selection;
  if (!mayList(keyspace, prefix) || !byId("changes").open) return setVisible({ changes: mayList(keyspace, prefix) });
  const page = await changes.get(toQuery({ keyspace, prefix, after, periodMs }), () =>
    readPages("v1/history", { keyspace, prefix, since_ms: periodMs && Date.now() - periodMs }, after, CHANGES_MAX));
  if (thisRound !== round) return;
  next = page.next;
  setVisible({ changes: page.status !== FORBIDDEN, "changes-first": after, "changes-next": next });
  show("change-rows", newestFirst(page.items).map((record) => {
    const key = bytesOf(record, "key");
    return html("li", {}, line(link({ ...selection, key }, false, html("code", {}, display(key))), faint(describe(record))),
      faint(hasValue(record) ? `was: ${preview(record, "value")}` : missingValue(record)));
  }), errorText(page) ?? "No changes are recorded for this period.");
}

function turnPage(from) {
  after = from;
  refreshChanges(selected);
}

export function initHistory() {
  byId("changes").ontoggle = byId("period").onchange = () => turnPage("");
  for (const [id, from] of [["changes-first", () => ""], ["changes-next", () => next]]) {
    byId(id).onclick = () => {
      byId("change-rows").focus();
      turnPage(from());
    };
  }
}

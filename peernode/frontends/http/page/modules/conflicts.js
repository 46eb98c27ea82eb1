// Lists and counts the keys that have concurrent versions, and keeps the version that the user chooses.

import { cached, call, errorText, hasGrant, isInternal, may, read, readPages, write } from "./api.js";
import { oneAtATime, settle } from "./controls.js";
import { hasValue, valueBlock } from "./differences.js";
import { byId, faint, html, line, setText, setVisible, show } from "./dom.js";
import { bytesOf, clock, countedExactly, display, preview, toBytes, toQuery } from "./format.js";

const PAGE_ITEMS = 10, COUNTED_MAX = 1000, COUNT_MAX_AGE_MS = 10000;
const DELETED = "This key was deleted or has expired, and a concurrent edit lost against that. Keep brings the key back.";
const CHANGED = "Nothing was written, because the versions of this key have changed. Please choose again.";

// How many keys have conflicts, in words. It is empty if there are none, and null until they have been counted.
export let conflictCount = null;

let listed = {}, after = "", next = "", round = 0, shown = [], shownId, onWritten;
const counts = cached(COUNT_MAX_AGE_MS);

const readConflicts = (range, from, itemsMax) => readPages("v1/conflicts", range, from, itemsMax);
const idOf = (conflict) =>
  toQuery({ keyspace: conflict.keyspace, key: bytesOf(conflict, "key"), versions: conflict.siblings.map((it) => it.version).join() });

// A user who may not read all keys sees the conflicts below the selected prefix.
export async function refreshConflicts({ keyspace, prefix }) {
  const thisRound = ++round, seesAll = hasGrant("read", "all-keys");
  if (!seesAll && (keyspace !== listed.keyspace || prefix !== listed.prefix)) after = "";
  listed = { keyspace, prefix };
  if (!keyspace || !may("read", keyspace, prefix)) {
    conflictCount = "";
    return showConflicts({ items: [], detail: "Select a prefix that you may read." });
  }
  const whole = seesAll ? {} : listed, filter = seesAll ? toBytes(byId("conflicts-prefix").value) : "";
  const range = filter ? { prefix: filter } : whole, isFirst = !after && !filter;
  const page = await readConflicts(range, after, PAGE_ITEMS);
  if (page.next && !(await readConflicts(range, page.next, 1)).items.length) page.next = "";
  const all = isFirst && !page.next ? page : await counts.get(toQuery(whole), () => readConflicts(whole, "", COUNTED_MAX));
  conflictCount = all.items.length ? `${all.next ? "at least " : ""}${countedExactly(all.items.length, "conflict")}` : "";
  if (thisRound !== round) return;
  if (after && !page.items.length && !page.detail) return turnPage("");
  setVisible({ "conflicts-filter": seesAll && (conflictCount || filter) });
  const placeholder = seesAll && !filter ? "No conflicts between concurrent writes." : "No conflicts below the selected prefix.";
  if (pageId(page, placeholder) !== shownId) await Promise.all(page.items.map(loadLargeValues));
  if (thisRound === round) showConflicts(page, placeholder);
}

// A listing omits the values of versions that are too large together.
async function loadLargeValues(conflict) {
  const target = { keyspace: conflict.keyspace, key: bytesOf(conflict, "key") };
  for (const sibling of conflict.siblings.filter((it) => !hasValue(it))) {
    const { value, value_b64 } = await call("kv.get", target, { sibling: sibling.version });
    Object.assign(sibling, { value, value_b64 });
  }
}

const mayResolve = (conflict) => may("write", conflict.keyspace, bytesOf(conflict, "key")) && !isInternal(conflict.keyspace);
const pageId = ({ items, detail }, placeholder) => JSON.stringify([items.map(idOf), items.map(mayResolve), detail ?? placeholder]);

function showConflicts(page, placeholder) {
  next = page.next;
  setText("conflicts-count", conflictCount);
  setVisible({ "conflicts-first": after, "conflicts-next": next });
  if (pageId(page, placeholder) === shownId) return;
  shown = page.items;
  shownId = pageId(page, placeholder);
  settle("conflicts");
  show("conflicts", shown.map(conflictRow), page.detail ?? placeholder);
}

function conflictRow(conflict) {
  const { keyspace, policy, siblings } = conflict, name = display(bytesOf(conflict, "key"));
  const isDeleted = policy === "lww" && !siblings.some((it) => it.current);
  return html("li", {}, line(html("strong", {}, html("code", {}, name)), faint(keyspace)),
    isDeleted && html("p", { class: "notice" }, DELETED),
    siblings.map((sibling) => {
      const others = siblings.filter((it) => it !== sibling), label = `Keep ${preview(sibling, "value", 20)} from ${sibling.origin} for ${name}`;
      return html("div", { class: "sibling" },
        html("div", {}, hasValue(sibling) ? valueBlock(sibling, others.find((it) => it.current) ?? others[0]) : html("p", {}, "(no value to show)"),
          faint(sibling.origin, clock(sibling.modified_ms), sibling.current && "returned by reads", sibling.came_back && "resurrected")),
        mayResolve(conflict)
          && html("button", { type: "button", "aria-label": label, "data-id": `${idOf(conflict)} ${sibling.version}` }, "Keep"));
    }));
}

// The context is read before the versions are compared, so it covers no version that the page has not shown.
async function resolve(conflict, take) {
  const target = { keyspace: conflict.keyspace, key: bytesOf(conflict, "key") };
  const { context } = await read("v1/overview/key", target);
  const current = await readConflicts({ keyspace: target.keyspace, prefix: target.key }, "", 1);
  if (current.detail) return current;
  if (!current.items.map(idOf).includes(idOf(conflict))) return { detail: CHANGED };
  return write("kv.resolve", target, { take, context });
}

async function keep(button) {
  const [id, take] = button.dataset.id.split(" "), label = button.ariaLabel;
  const result = await resolve(shown.find((it) => idOf(it) === id), take);
  counts.clear();
  await onWritten();
  setText("settled", errorText(result) ?? label.replace("Keep", "Kept"), result.detail ? "dead" : "alive");
  byId("conflicts-title").focus();
}

function turnPage(from) {
  after = from;
  byId("conflicts").scrollTop = 0;
  return refreshConflicts(listed);
}

// `refreshAll` is called after each write.
export function initConflicts(refreshAll) {
  onWritten = refreshAll;
  const keepOnce = oneAtATime(keep);
  byId("conflicts").onclick = ({ target }) => target.matches("button") && keepOnce(target);
  byId("conflicts-prefix").oninput = () => turnPage("");
  for (const [id, from] of [["conflicts-first", () => ""], ["conflicts-next", () => next]]) {
    byId(id).onclick = () => {
      byId("conflicts-title").focus();
      turnPage(from());
    };
  }
}

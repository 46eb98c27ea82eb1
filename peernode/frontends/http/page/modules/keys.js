// The key browser: keyspaces, the tree of prefixes, and one page of keys.
//
// The selection is kept in the URL, as in #keyspace=default&prefix=flags/&key=flags/beta. The tree is expanded only
// along the selected prefix, with one page for each level, so its size does not depend on the number of keys.

import { errorText, grantedPrefixes, hasGrant, isInternal, may, read, session } from "./api.js";
import { initConflicts, refreshConflicts } from "./conflicts.js";
import { byId, faint, html, link, note, setVisible, show } from "./dom.js";
import { createKey, initEditor, syncEditor } from "./editor.js";
import { bytesOf, display, fromQuery, preview, toQuery, typedBytes } from "./format.js";
import { forgetHistory, initHistory, refreshChanges } from "./history.js";

const KEYS_MAX = 25, TREE_DEPTH_MAX = 12, TREE_MAX_AGE_MS = 10000;

// The expanded levels of the tree by prefix, as { after, page, loadedMs }.
const levels = new Map();
let listed = {}, after = "", next = "", round = 0;

function keyspaceNames() {
  const granted = session.grants.filter((it) => it.scope === "keys").map((it) => it.keyspace);
  const names = hasGrant("read", "all-keys") ? ["default", ...session.keyspaces] : granted;
  return names.sort((one, other) => (other === "default") - (one === "default") || isInternal(one) - isInternal(other) || one.localeCompare(other));
}

// Without a prefix in the URL, the selection is the widest range that the user may list.
function selection() {
  const { keyspace: named, prefix, key = "" } = fromQuery(location.hash);
  const keyspace = named?.trim() || (key ? "default" : keyspaceNames()[0]), roots = grantedPrefixes("read", "keys", keyspace);
  return { keyspace, prefix: prefix || (roots.find((it) => key.startsWith(it)) ?? roots[0] ?? ""), key };
}

export async function refreshKeys() {
  const thisRound = ++round, selected = selection(), { keyspace, prefix } = selected;
  setVisible({ browser: keyspace, "conflicts-card": keyspace, skip: keyspace });
  if (!keyspace) return refreshConflicts(selected);
  if (keyspace !== listed.keyspace) levels.clear();
  if (keyspace !== listed.keyspace || prefix !== listed.prefix) after = "";
  listed = selected;
  showControls(selected);
  const ifCurrent = (showPart) => (result) => thisRound === round && showPart(result, selected);
  await Promise.all([
    syncEditor(selected),
    readKeys(selected).then(ifCurrent(showKeys)),
    readTree(selected).then(ifCurrent(showTree)),
    refreshConflicts(selected),
    refreshChanges(selected),
  ]);
}

function showControls({ keyspace, prefix }) {
  const names = [...new Set([...keyspaceNames(), keyspace])], option = (name) => html("option", { value: name }, name);
  show("keyspace", [
    ...names.filter((it) => !isInternal(it)).map(option),
    names.some(isInternal) && html("optgroup", { label: "Internal (read-only)" }, names.filter(isInternal).map(option)),
  ]);
  if (byId("keyspace").value !== keyspace) byId("keyspace").value = keyspace;
  if (document.activeElement !== byId("prefix")) byId("prefix").value = display(prefix);
  setVisible({ internal: isInternal(keyspace), new: !isInternal(keyspace) && grantedPrefixes("write", "keys", keyspace).length });
}

async function readKeys({ keyspace, prefix }) {
  if (may("read", keyspace, prefix)) return read("v1/kv", { keyspace, prefix, after, limit: KEYS_MAX });
  return { detail: `The user ${session.user} has no grant to read all keys with this prefix.` };
}

function showKeys(page, selected) {
  next = bytesOf(page, "next");
  show("keys", (page.items ?? []).map((item) => {
    const key = bytesOf(item, "key");
    return html("li", {}, link({ ...selected, key }, key === selected.key, html("code", {}, display(key)), " ", faint(summary(item))));
  }), errorText(page) ?? (next ? "No keys on this page." : "No keys found."));
  setVisible({ first: after, next });
}

function summary(item) {
  if (item.siblings) return `${item.siblings} conflicting versions`;
  if (item.too_large) return "a collection of more than 256 KiB";
  // See MAGIC in protocol/collections/packed.py.
  const [, type] = atob(item.value_b64?.slice(0, 12) ?? "").match(/^\xff(hash|sets|zset)\xa9\x1d\x83/) ?? [];
  return { hash: "a hash", sets: "a set", zset: "a sorted set" }[type] ?? preview(item, "value");
}

// The tree

// Returns the prefixes from the granted root down to the selection, split as by `child_prefix` in dashboard/keys.py.
function pathTo({ keyspace, prefix }) {
  const path = grantedPrefixes("read", "keys", keyspace).filter((it) => prefix.startsWith(it));
  while (path.length && path.length < TREE_DEPTH_MAX) {
    const parent = path.at(-1), index = prefix.slice(parent.length).search(parent.includes("/") ? /\// : /[/:]/);
    if (index < 0) break;
    path.push(prefix.slice(0, parent.length + index + 1));
  }
  return path;
}

function readTree(selected) {
  const path = pathTo(selected);
  for (const prefix of levels.keys()) if (!path.includes(prefix)) levels.delete(prefix);
  return Promise.all(path.map(async (prefix) => {
    const level = levels.get(prefix) ?? { after: "" };
    levels.set(prefix, level);
    if (!level.page || performance.now() > level.loadedMs + TREE_MAX_AGE_MS) {
      level.page = read("v1/overview/prefixes", { keyspace: selected.keyspace, prefix, after: level.after });
      level.loadedMs = performance.now();
    }
    return { prefix, after: level.after, ...await level.page };
  }));
}

function showTree(pages, selected) {
  const pager = (words, prefix, from) => html("li", {}, html("button", { type: "button", "data-id": toQuery({ prefix, from }) }, words));
  function branch(prefix, depth) {
    const page = pages[depth], name = display(prefix.slice(pages[depth - 1]?.prefix.length)) || "All keys";
    const label = link({ ...selected, prefix }, prefix === selected.prefix, name);
    if (page?.prefix !== prefix) return html("li", {}, label);
    const children = new Set([...(page.items ?? []).map((it) => bytesOf(it, "prefix")), pages[depth + 1]?.prefix]);
    return html("li", { class: "expanded" }, label, html("ul", {},
      page.after && pager("First prefixes", prefix, ""),
      [...children].filter(Boolean).sort().map((it) => branch(it, depth + 1)),
      bytesOf(page, "next") && pager("Find more", prefix, bytesOf(page, "next")),
      page.detail && note(page.detail)));
  }
  show("tree", grantedPrefixes("read", "keys", selected.keyspace).map((it) => branch(it, 0)));
}

function turnTreePage({ target }) {
  if (!target.matches("button")) return;
  const { prefix = "", from = "" } = fromQuery(target.dataset.id);
  levels.set(prefix, { after: from });
  target.closest(".expanded").firstChild.focus();
  refreshKeys();
}

// Navigation

function navigate(changes, method = "pushState") {
  const url = new URL(document.URL);
  url.hash = toQuery({ ...selection(), ...changes });
  if (url.hash !== location.hash) history[method](null, "", url);
  return refreshKeys();
}

function turnPage(from) {
  after = from;
  byId("keys").scrollTop = 0;
  byId("keys-title").focus();
  refreshKeys();
}

function onWritten() {
  for (const level of levels.values()) level.page = null;
  forgetHistory();
}

function showNewKey(keyspace, prefix) {
  navigate({ keyspace, prefix, key: "" });
  createKey(keyspace, may("write", keyspace, prefix) ? prefix : grantedPrefixes("write", "keys", keyspace)[0]);
}

export function initKeys() {
  initEditor({ select: navigate, showNewKey, onWritten });
  initConflicts(() => {
    onWritten();
    return refreshKeys();
  });
  initHistory();
  window.onhashchange = () => {
    byId("prefix").value = display(selection().prefix);
    if (session.user) refreshKeys();
  };
  byId("skip").onclick = () => byId("keys-title").focus();
  byId("keyspace").onchange = ({ target }) => navigate({ keyspace: target.value, prefix: "", key: "" });
  byId("prefix").oninput = ({ target }) => navigate({ prefix: typedBytes(target.value, selection().prefix) }, "replaceState");
  byId("search").onsubmit = (event) => event.preventDefault();
  byId("first").onclick = () => turnPage("");
  byId("next").onclick = () => turnPage(next);
  byId("tree").onclick = turnTreePage;
  byId("new").onclick = () => showNewKey(selection().keyspace, selection().prefix);
}

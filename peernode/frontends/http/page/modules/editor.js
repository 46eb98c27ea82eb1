// Creates, changes, restores and deletes one key, and undoes these writes.
//
// A change or deletion names the version in the form, and a new key must be absent. Polling never replaces that
// version: it only reports that a newer one exists.

import { call, errorText, isInternal, may, read, write } from "./api.js";
import { oneAtATime, settle } from "./controls.js";
import { byId, faint, html, note, setText, setVisible, show } from "./dom.js";
import { bytesOf, counted, display, duration, escapeInvisible, fromHex, preview, toBytes, toHex, toText, typedBytes } from "./format.js";
import { recordOf, refreshHistory } from "./history.js";
import { isJsonDocument, jsonErrorIndex } from "./json.js";
import { canUndo, remember, undoLast } from "./undo.js";

const NEWER_VALUE_CHARS = 1000, ROWS_MIN = 4, ROWS_MAX = 16;
const UNITS_MS = { ms: 1, s: 1e3, m: 6e4, min: 6e4, h: 36e5, d: 864e5 };
const TYPE_NAMES = { counter: "counter", hash: "hash", set: "set", zset: "sorted set" };
const STALE = "Nothing was written, because the key has changed since you opened it.";
const NOT_KEPT = "The earlier value could not be kept in the history.";

// A reason, written for the user, why the form was not saved.
class Refusal extends Error {}

// The open form: { keyspace, key, prefix, item, isNew, isBusy, canRestore, format, newline, token }. `item` is the key as it was
// loaded. Each load makes a new object, by which late responses are recognized.
let form = { key: "" }, keyBrowser;

// What was typed but not saved, for each key and for a new key of each keyspace. A draft is a copy of its form, with
// the `texts` of the fields. It keeps the version on which it is based. Closing the form discards it.
const drafts = new Map();
const draftId = ({ keyspace, key }) => JSON.stringify([keyspace, key]);
const DRAFT_FIELDS = ["key", "value", "ttl", "amount"];

const readKey = async ({ keyspace, key, token }) =>
  ({ ...await read("v1/overview/key", { keyspace, key, after: token }), readMs: Date.now() });

function setOutcome(text, className = "dead") {
  setText("outcome", text, className);
  setVisible({ earlier: false });
  if (text) byId("outcome").parentElement.scrollIntoView({ block: "nearest" });
}

// Opens the selected key, or checks whether the open one has changed.
export async function syncEditor({ keyspace, key }) {
  if (keyspace !== form.keyspace || key !== form.key) return openKey({ keyspace, key });
  const polled = form;
  if (!key || !form.item || form.isBusy || !may("read", keyspace, key)) return;
  if (isInternal(form.item.keyspace) && !byId("delete").hidden) return fill(form); // its bridge was not listed yet
  const [current] = await Promise.all([readKey(polled), refreshHistory(polled)]);
  if (polled !== form || form.isBusy) return;
  if (!form.item.detail) showCurrent(current);
  else if (current.detail !== form.item.detail) fill({ ...form, item: current });
}

export function createKey(keyspace, prefix) {
  setOutcome("");
  fill({ keyspace, key: "", prefix, isNew: true, item: { keyspace, type: "string" } });
  byId("key").value = display(prefix);
  byId("key").focus();
  showDraft();
}

async function openKey({ keyspace, key, token }, outcome = "") {
  const opened = (form = { keyspace, key, token });
  setOutcome(key ? "" : outcome, "alive");
  setVisible({ editor: false, "no-key": !key });
  refreshHistory(opened);
  showDrafts();
  if (!key) return;
  const item = await readKey(opened);
  if (opened !== form) return;
  fill({ ...opened, item: drafts.get(draftId(opened))?.item ?? item });
  byId("editor-title").focus();
  setOutcome(outcome, "alive");
  if (outcome) settle("editor");
  if (showDraft()) showCurrent(item);
}

// Drafts

function onInput() {
  setAsking(false);
  drafts.set(draftId(form), { ...form, texts: DRAFT_FIELDS.map((it) => byId(it).value) });
}

// Puts the draft of the open key into the form, and returns whether there is one.
function showDraft() {
  const draft = drafts.get(draftId(form));
  if (!draft) return false;
  Object.assign(form, { prefix: draft.prefix, newline: draft.newline });
  setFormat(draft.format);
  DRAFT_FIELDS.forEach((id, index) => (byId(id).value = draft.texts[index]));
  setOutcome("This value has changes that are not saved.");
  return true;
}

function showDrafts() {
  const others = [...drafts].filter(([id]) => byId("editor").hidden || id !== draftId(form));
  setVisible({ drafts: others.length });
  show("draft-buttons", others.map(([id, { keyspace, key }]) =>
    html("button", { type: "button", "data-id": id }, `${display(key) || "New key"}${keyspace === "default" ? "" : ` in ${keyspace}`}`)));
}

function openDraft({ target }) {
  if (!target.matches("button")) return;
  const { keyspace, key, prefix = "", isNew } = drafts.get(target.dataset.id);
  if (isNew) keyBrowser.showNewKey(keyspace, prefix);
  else keyBrowser.select(keyspace === form.keyspace ? { key } : { keyspace, key, prefix });
}

function discardDraft(edited) {
  drafts.delete(draftId(edited));
  showDrafts();
}

// The form

function fill(filled) {
  const { item, isNew, key } = (form = filled), value = bytesOf(item, "value");
  const isWritable = isNew || (item.version && !isInternal(item.keyspace) && may("write", item.keyspace, key));
  const isString = item.type === "string", isCounter = item.type === "counter";
  const isEditable = isWritable && isString && item.expires_in_ms !== 0 && item.policy !== "fww";
  form.canRestore = isEditable || item.code === "not_found";
  byId("editor").reset();
  setText("editor-title", isNew ? "New key" : display(key));
  setText("remark", isNew ? "" : remark(item, key));
  setText("save", isNew ? "Create" : isCounter ? "Add" : "Save");
  byId("ttl").placeholder = item.expires_in_ms ? "unchanged" : "never";
  byId("value").readOnly = !isEditable;
  showValue(value, formatFor(value));
  byId("value").rows = isCounter ? 1 : Math.max(ROWS_MIN, value.split("\n", ROWS_MAX).length);
  show("collection", [
    ...(item.members ?? []).map((it) => html("li", {}, html("code", {}, preview(it, "name")), " ", faint(preview(it, "value")))),
    bytesOf(item, "next") && note(`Only the first ${counted(item.members.length, "member")} are shown.`),
  ]);
  setVisible({
    editor: true, "no-key": false, "key-field": isNew, "value-field": isString || isCounter, "format-field": isString,
    "ttl-field": isEditable, "amount-field": isWritable && isCounter, collection: item.members, newer: false,
    actions: true, save: isEditable || (isWritable && isCounter), delete: isWritable && !isNew, confirmation: false,
  });
  showMetadata(item);
  showDrafts();
  refreshHistory(form);
}

function remark(item, key) {
  if (item.code === "not_found") return "This key does not exist.";
  if (item.siblings) return "This key has conflicting versions. Choose one under Conflicts.";
  if (item.detail) return errorText(item);
  if (isInternal(item.keyspace)) return "Read-only: this keyspace is internal.";
  if (!may("write", item.keyspace, key)) return "Read-only: you have no grant to write this key.";
  if (!item.version) return "This collection is too large to have a version. Change or delete it with a Redis client.";
  if (item.members) return "Change the members of a collection with a Redis client.";
  if (item.policy === "fww") return "The first write wins in this keyspace. To change the value, delete the key first.";
  return item.expires_in_ms === 0 ? "This key is ephemeral. It cannot be edited here, because it would then outlive its owner." : "";
}

function showMetadata({ type, origin, modified_ms, expires_in_ms, version }) {
  setText("metadata", [
    TYPE_NAMES[type],
    modified_ms && `written ${new Date(modified_ms).toLocaleString()}${origin ? ` on ${origin}` : ""}`,
    expires_in_ms && `expires in ${duration(expires_in_ms)}`,
  ].filter(Boolean).join(" · "));
  setText("version", version ? `version ${version}` : "");
}

// Shows how the stored key differs from the form, and returns whether it does. A failed read proves nothing.
function showCurrent(current) {
  const isGone = current.code === "not_found";
  if (current.detail && !isGone && !current.siblings) return false;
  const hasChanged = current.version !== form.item.version;
  setVisible({ newer: hasChanged });
  if (hasChanged) {
    setText("newer-title", isGone ? "This key was deleted or has expired." : "This key now has a newer version.");
    setText("newer-value", preview(current, "value", NEWER_VALUE_CHARS));
  } else showMetadata(current);
  return hasChanged;
}

// Values

// Returns null unless a text area can hold the value without loss. It turns all line endings into "\n".
function editableText(bytes) {
  const hasMixedEndings = bytes.includes("\r") && /[\r\n]/.test(bytes.replaceAll("\r\n", ""));
  return hasMixedEndings || /[^\t\r\n -~\x80-\xff]/.test(bytes) ? null : toText(bytes);
}

// A leading byte order mark is common and harmless, so it is no reason to show escapes.
function formatFor(bytes) {
  const text = editableText(bytes)?.replace(/^\ufeff/, "");
  return text === undefined ? "hex" : escapeInvisible(text) === text ? "text" : "escaped";
}

const withEscapes = (text) => text && escapeInvisible(text.replaceAll("\\", "\\\\"));

const withoutEscapes = (text) =>
  text.replace(/\\(?:\\|x([0-7][\da-fA-F])|u([\da-fA-F]{4})|u\{([\da-fA-F]+)\}|.?)/gu, (escape, ascii, short, long) => {
    const code = escape === "\\\\" ? 0x5c : parseInt(ascii ?? short ?? long, 16);
    if (code < 0xd800 || (code > 0xdfff && code <= 0x10ffff)) return String.fromCodePoint(code);
    throw new Refusal(`${escape} is not an escape for a character. Write a backslash as \\\\, or a character as in \\u202e.`);
  });

function showValue(bytes, format) {
  const text = format === "hex" ? toHex(bytes, " ").trim() : format === "text" ? editableText(bytes) : withEscapes(editableText(bytes));
  if (text === null) throw new Refusal("This value is not plain text, so it can be edited only as hexadecimal bytes.");
  form.newline = bytes.includes("\r\n") ? "\r\n" : "\n";
  byId("value").value = text;
  setFormat(format);
}

function setFormat(format) {
  form.format = byId("format").value = format;
  setVisible({ escapes: format === "escaped" });
}

function enteredValue() {
  const text = byId("value").value.replaceAll("\n", form.newline);
  if (form.format !== "hex") return toBytes(form.format === "text" ? text : withoutEscapes(text));
  const groups = text.split(/\s+/);
  if (groups.some((it) => it.length % 2 || /[^\da-f]/i.test(it))) throw new Refusal("Enter two hexadecimal digits for each byte, such as: 00 ff 1a");
  return fromHex(groups.join(""));
}

function enteredTtlMs(remainingMs) {
  const text = byId("ttl").value.trim().toLowerCase();
  if (!text) return remainingMs;
  if (text === "never") return null;
  const [, count, unit = "s"] = text.match(/^(\d*\.?\d+) *([a-z]+)?$/) ?? [], ms = Math.ceil(count * UNITS_MS[unit]);
  if (!ms || !Number.isSafeInteger(ms)) throw new Refusal("Enter the TTL as a duration, such as 30s, 5m, 2h or 7d, or as: never");
  return ms;
}

function changeFormat() {
  const format = byId("format").value;
  byId("format").value = form.format; // until the conversion has succeeded
  showValue(enteredValue(), format);
}

// Writes

function save(edited) {
  if (byId("save").hidden) return;
  return edited.isNew ? create(edited) : edited.item.type === "counter" ? increment(edited) : changeUnlessBroken(edited);
}

async function create(edited) {
  const target = { keyspace: edited.keyspace, key: typedBytes(byId("key").value, edited.prefix) };
  if (!target.key) throw new Refusal("Enter a name for the key.");
  const result = await write("kv.put", target, { value_b64: btoa(enteredValue()), ttl_ms: enteredTtlMs(null), if_absent: true, decide: "available" });
  if (result.code === "exists") throw new Refusal("Nothing was written, because this key already exists.");
  if (!result.detail && canUndo(await readKey({ ...target, token: result.token }))) remember({ ...target, before: null, version: result.version });
  await finish(edited, result, target.key, "Created.");
}

function changeUnlessBroken(edited) {
  const text = toText(enteredValue()), stored = toText(bytesOf(edited.item, "value")) ?? "";
  const index = text?.startsWith("\ufeff") && !stored.startsWith("\ufeff") ? 0 : jsonErrorIndex(text ?? "");
  if (index === null || !isJsonDocument(stored)) return change(edited);
  const before = (text ?? "").slice(0, index).replaceAll("\r\n", "\n"), lines = before.split("\n");
  const found = text?.length > index ? `unexpected ${display(toBytes(String.fromCodePoint(text.codePointAt(index))))}` : "unexpected end";
  const mistake = text === null ? "it is not UTF-8 text" : `${found} at line ${lines.length}, column ${[...lines.at(-1)].length + 1}`;
  const cursor = { text: before, escaped: withEscapes(before), hex: toHex(toBytes(text?.slice(0, index) ?? ""), " ") }[edited.format].length;
  byId("value").setSelectionRange(cursor, cursor + 1);
  ask(`The stored value is valid JSON, but the new one is not: ${mistake}.`, ["Keep editing", "value"], ["Save anyway", change]);
}

const change = (edited) => replace(edited, enteredValue(), enteredTtlMs(undefined), "Saved.");

// A write replaces the TTL, so without `ttlMs`, the time that remains is read just before it.
async function replace(edited, value, ttlMs, outcome) {
  const params = { value_b64: btoa(value), if_version: edited.item.version, decide: "available", ttl_ms: ttlMs };
  if (params.ttl_ms === undefined) {
    const current = await readKey(edited);
    if (current.detail) return finish(edited, current);
    params.ttl_ms = current.expires_in_ms || null;
  }
  const result = await write("kv.put", edited, params);
  if (!result.detail) rememberWrite(edited, result.version, params.ttl_ms);
  await finish(edited, result, edited.key, outcome);
}

function restoreUnlessEdited(edited, record) {
  if (!drafts.has(draftId(edited))) return restore(edited, record);
  ask("Restoring discards the changes that you have not saved.", ["Keep editing", "value"], ["Restore", () => restore(edited, record)]);
}

async function restore(edited, record) {
  const { keyspace, key, item } = edited, value = bytesOf(record, "value");
  const ttlMs = record.ttl_ms && Math.max(1, Math.round(record.ttl_ms - (Date.now() - record.loadedMs)));
  if (item.version) return replace(edited, value, ttlMs, "Restored.");
  const result = await write("kv.put", edited, { value_b64: btoa(value), if_absent: true, decide: "available", ttl_ms: ttlMs });
  if (!result.detail && canUndo(await readKey({ ...edited, token: result.token }))) remember({ keyspace, key, before: null, version: result.version });
  await finish(edited, result, key, "Restored.");
}

function askToErase() {
  const question = "Erase the earlier values of this key on all members, and those that lost a conflict? This cannot be undone.";
  ask(question, ["Cancel", "erase"], ["Erase history", erase]);
}

async function erase(edited) {
  let result = {};
  do {
    result = await call("kv.erase", edited, { after: result.next, after_b64: result.next_b64 });
    if (result.detail) throw new Refusal(errorText(result));
  } while (bytesOf(result, "next"));
  keyBrowser.onWritten();
  if (edited === form) await refreshHistory(edited);
  const absent = result.unreachable.join(", "), erased = `Erased the history of ${display(edited.key)}.`;
  if (absent) setOutcome(`${erased} Erase it again once these members are reachable: ${absent}.`, "suspect");
  else setOutcome(erased, "alive");
  byId("outcome").focus();
}

// An increment overwrites nothing, so it needs no version.
async function increment(edited) {
  const by = Number(byId("amount").value);
  if (!by || !Number.isSafeInteger(by)) throw new Refusal("Enter a whole number to add, such as 5 or -1.");
  await finish(edited, await call("kv.incr", edited, { by }), edited.key, `Added ${by}.`);
}

function askToDelete() {
  const question = `Delete this key on all members?${canUndo(form.item) ? "" : " This cannot be undone."}`;
  ask(question, ["Cancel", "delete"], ["Delete key", remove]);
}

async function remove(edited) {
  const result = await write("kv.delete", edited, { if_version: edited.item.version, decide: "available" });
  if (!result.detail) rememberWrite(edited, null);
  await finish(edited, result, "", `Deleted ${display(edited.key)}.${result.history?.kept ? " Its value stays in the history." : ""}`);
}

function rememberWrite({ keyspace, key, item }, version, ttlMs) {
  if (canUndo(item)) remember({ keyspace, key, before: item, version }, ttlMs);
}

// Shows the key as it is now, unless that would discard what the user has typed.
async function undo(edited) {
  setOutcome("Undoing…", "");
  const { keyspace, key, before, token, outcome, isUndone } = await undoLast();
  keyBrowser.onWritten();
  if (edited === form && !form.isNew && !(form.key && drafts.has(draftId(form))) && form.keyspace === keyspace && [key, ""].includes(form.key)) {
    const shown = isUndone && !before ? "" : key;
    await Promise.all([openKey({ keyspace, key: shown, token }), keyBrowser.select({ key: shown })]);
  }
  setOutcome(outcome, isUndone ? "alive" : "dead");
  byId("outcome").focus();
  if (isUndone || !before) return;
  setText("earlier-value", before.value ?? toHex(bytesOf(before, "value"), " ").trim());
  setVisible({ earlier: true });
}

// Shows `key` after a write has succeeded. After a failure, the form keeps what the user has typed.
async function finish(edited, result, key, outcome) {
  if (!edited.isNew && ["conflict", "exists", "not_found"].includes(result.code)) {
    const current = await readKey(edited);
    if (edited === form && showCurrent(current)) throw new Refusal(STALE);
  }
  if (result.detail) throw new Refusal(errorText(result));
  keyBrowser.onWritten();
  discardDraft(edited);
  if (edited !== form) return;
  const opening = openKey({ keyspace: edited.keyspace, key, token: result.token }, result.history?.missed ? `${outcome} ${NOT_KEPT}` : outcome);
  if (!key) byId("outcome").focus();
  await Promise.all([opening, keyBrowser.select({ key })]);
}

// Returns an event handler that runs one action on the form at a time, and shows why it was refused.
const handler = (action) => async (event) => {
  event.preventDefault();
  const edited = form;
  if (edited.isBusy) return;
  edited.isBusy = true;
  setOutcome("");
  try {
    await action(edited);
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    setOutcome(edited === form ? error.message : `${display(edited.key) || "New key"}: ${error.message}`);
  } finally {
    edited.isBusy = false;
  }
};

// Shows a question in place of the form's buttons. The answer "no" moves the focus to the element `returnId`.
function ask(question, [no, returnId], [yes, action]) {
  function dismiss() {
    setAsking(false);
    byId(returnId).focus();
  }
  setText("question", question);
  setText("cancel", no);
  setText("confirm", yes);
  byId("cancel").onclick = dismiss;
  byId("confirm").onclick = handler((edited) => {
    dismiss();
    return action(edited);
  });
  setAsking(true);
  byId("cancel").focus();
}

const setAsking = (isAsking) => setVisible({ confirmation: isAsking, actions: !isAsking });

function closeUnlessEdited() {
  if (!drafts.has(draftId(form))) return close();
  ask("Discard the changes that you have not saved?", ["Keep editing", "close"], ["Discard", close]);
}

function close() {
  discardDraft(form);
  (byId("keys").querySelector("[aria-current=true]") ?? byId("keys-title")).focus();
  openKey({ keyspace: form.keyspace, key: "" });
  keyBrowser.select({ key: "" });
}

// `browser.select({ key })` puts a key into the URL, `browser.showNewKey(keyspace, prefix)` opens the form for a new
// one, and `browser.onWritten()` is called after each write.
export function initEditor(browser) {
  keyBrowser = browser;
  byId("editor").onsubmit = handler(save);
  byId("format").onchange = handler(changeFormat);
  for (const id of DRAFT_FIELDS) byId(id).oninput = onInput;
  byId("draft-buttons").onclick = openDraft;
  window.onbeforeunload = (event) => (drafts.size ? event.preventDefault() : undefined);
  byId("records").onclick = (event) =>
    event.target.matches("button") && handler((edited) => restoreUnlessEdited(edited, recordOf(event.target)))(event);
  byId("erase").onclick = askToErase;
  byId("delete").onclick = askToDelete;
  byId("undo").onclick = oneAtATime(handler(undo)); // it outlasts the form that it began with
  byId("reload").onclick = () => {
    discardDraft(form);
    openKey(form);
  };
  byId("close").onclick = closeUnlessEdited;
  byId("editor").onkeydown = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) handler(save)(event);
  };
}

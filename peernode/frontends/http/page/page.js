// The dashboard's main loop. It polls the daemon once a second, less often if that has many sites or bridges, and at
// once when a member changes.

import { addBridgeKeyspaces, hasGrant, isInternal, read, session, whoami } from "./modules/api.js";
import { withoutVerdicts } from "./modules/bridges.js";
import { showClients } from "./modules/clients.js";
import { showCluster, showTroubles } from "./modules/cluster.js";
import { initControls } from "./modules/controls.js";
import { byId, html, setText, setVisible, show } from "./modules/dom.js";
import { closeStreams, followEvents, initEvents } from "./modules/events.js";
import { clock, countedExactly, duration, escapeInvisible, toBytes } from "./modules/format.js";
import { initKeys, refreshKeys } from "./modules/keys.js";
import { dropLeaves, refreshLeaves, unfoldMatches } from "./modules/leaves.js";
import { toggleAllMembers } from "./modules/members.js";
import { initSections } from "./modules/sections.js";

const POLL_MS = 1000, SLOW_POLL_MS = 2500, RETRY_MS = 300, DEBOUNCE_MS = 50, TYPING_MS = 250;
const ITEMS_PER_PAUSE = 250;
const UNAUTHORIZED = 401;
const NO_REPORTS = { troubles: [], reports: [] }, NO_LEAVES = { total: 0, copies: [] };

let timer, debounceTimer, typingTimer, round = 0, isLoggedOut = false, others = NO_REPORTS, clients = {}, leaves = null;

// Each response costs the daemon time for each site and bridge, so the pauses grow with their number.
const slowdown = () => Math.max(1, ((leaves?.total ?? 0) + (clients.bridges?.items.length ?? 0)) / ITEMS_PER_PAUSE);

async function refresh() {
  const thisRound = ++round;
  clearTimeout(timer);
  if (document.hidden) dropVerdicts();
  if (document.hidden || isLoggedOut) return closeStreams();
  const identity = await whoami();
  if (thisRound !== round) return;
  if (identity.detail) return showFailure(identity);
  if (!session.grants.every((old) => identity.grants.some((it) => it.text === old.text))) {
    window.onbeforeunload = null;
    return location.reload(); // a grant was removed, and the page may still show data that it covered
  }
  Object.assign(session, identity);
  const overview = hasGrant("read", "status") ? await read("v1/overview") : null;
  if (thisRound !== round) return;
  if (overview?.detail) return showFailure(overview);
  timer = setTimeout(refresh, POLL_MS * slowdown());
  if (!overview) leaves = NO_LEAVES;
  showHeader(overview);
  setVisible({ health: overview, cluster: overview, "rates-card": overview });
  if (overview) showCluster(overview, others, leaves);
  showClients(clients, others.reports, leaves);
  followEvents(refreshSoon);
  pollKeys();
  pollClients();
  if (overview) pollOthers();
  if (overview) pollLeaves();
}

// Changes of members come in bursts.
function refreshSoon() {
  debounceTimer ??= setTimeout(() => {
    debounceTimer = null;
    refresh();
  }, DEBOUNCE_MS);
}

// Returns a function that starts `task` unless it is running or has run recently. Nothing waits for these tasks: on a
// slow disk they take long, and the health report that says so must still appear.
function throttled(intervalMs, task) {
  let endedMs = -Infinity;
  return () => {
    if (performance.now() < endedMs + intervalMs * slowdown()) return;
    endedMs = Infinity;
    task().finally(() => (endedMs = performance.now()));
  };
}

// Where reading keys uses a metered link, they are read once, and then only when the user asks.
const pollKeys = throttled(0, async () => {
  setVisible({ "keys-paused": clients.keys_are_metered });
  if (clients.keys_are_metered && byId("keys-read").textContent) return;
  await reloadKeys();
});

async function reloadKeys() {
  await refreshKeys();
  setText("keys-read", clock(Date.now()));
}

async function askMember({ target: button }) {
  if (!button.matches("button")) return;
  const result = await read("v1/overview/others", { ask: toBytes(button.dataset.name) });
  if (!result.detail) others = result;
  refreshSoon();
}

const pollOthers = throttled(SLOW_POLL_MS, async () => {
  const result = await read("v1/overview/others");
  if (others === NO_REPORTS) refreshSoon();
  others = { ...NO_REPORTS, ...result };
  showKeyCount();
});

const pollLeaves = throttled(SLOW_POLL_MS, reloadLeaves);

// The verdict and the counts must not contradict the list of sites until the next poll.
async function reloadLeaves() {
  const earlier = leaves;
  leaves = await refreshLeaves();
  addBridgeKeyspaces((leaves.copies ?? []).filter((it) => clients.bridges?.more && it.place !== null).map((it) => it.keyspace));
  if (["total", "attention"].some((it) => leaves[it] !== earlier?.[it])) refreshSoon();
  showClients(clients, others.reports, leaves);
  showKeyCount();
}

function searchLeaves() {
  unfoldMatches();
  clearTimeout(typingTimer);
  typingTimer = setTimeout(reloadLeaves, TYPING_MS);
}

const pollClients = throttled(SLOW_POLL_MS, async () => {
  const result = await read("v1/overview/clients");
  clients = result.detail ? afterFailure(result.detail) : result;
  session.keyspaces = result.keyspaces ?? session.keyspaces;
  addBridgeKeyspaces((result.bridges?.items ?? []).map((it) => it.keyspace));
  showKeyCount();
  showClients(clients, others.reports, leaves);
});

// The bridges stay listed, as unconfirmed, just as when another request is the first to find the daemon gone.
function afterFailure(error) {
  const failed = (name, list) => (list?.items ? { items: name === "bridges" ? list.items : [], error } : list);
  return Object.fromEntries(Object.entries(withoutVerdicts(clients)).map(([name, list]) => [name, failed(name, list)]));
}

function dropVerdicts() {
  others = NO_REPORTS;
  clients = withoutVerdicts(clients);
  leaves = null;
  dropLeaves("Waiting for the daemon.");
  showClients(clients, others.reports, leaves);
}

function showHeader(overview) {
  document.body.className = "";
  setText("link", "live", "alive");
  setText("user", session.user === "default" ? "No user (full access)" : `Logged in as ${session.user}`);
  setVisible({ "own-grants": session.grants.length });
  show("grants", session.grants.map((it) => html("li", {}, html("code", {}, it.text))));
  if (!overview) return;
  const { name, disk_bytes, uptime_ms, version } = overview.status;
  document.title = `${escapeInvisible(name)} · peernode`;
  setText("name", name);
  setText("about", `${(disk_bytes / 1e6).toFixed(1)} MB · up ${duration(uptime_ms)} · version ${version}`);
}

// Waits for the list of bridges too, because it tells which keyspaces are internal.
function showKeyCount() {
  const counts = "bridges" in clients ? (others.key_counts ?? []).filter((it) => !isInternal(it.keyspace)) : [];
  const total = counts.reduce((sum, it) => sum + it.keys, 0), text = countedExactly(total, "key");
  const keys = counts.every((it) => it.complete) ? text : total ? `at least ${text}` : "keys not counted";
  // The data of a chain is usually in the keyspaces of its bridges, so "0 keys" would read as no data.
  const parts = leaves?.total ? [countedExactly(leaves.total, "site"), total && keys] : [leaves && counts.length && keys];
  setVisible({ count: parts[0] });
  setText("count", parts.filter(Boolean).join(" · "));
}

function showFailure({ status, detail }) {
  isLoggedOut = status === UNAUTHORIZED; // each retry would ask for the password again
  document.body.className = isLoggedOut ? "logged-out" : "stale";
  setVisible({ health: true });
  dropVerdicts();
  setText("link", isLoggedOut ? "logged out" : "not connected", "dead");
  showTroubles(isLoggedOut ? "Reload the page to log in again" : "Cannot load data from the daemon", [detail], "dead");
  timer = setTimeout(refresh, RETRY_MS);
}

initControls();
initEvents();
initKeys();
initSections();
byId("members").onclick = askMember;
byId("members-all").onclick = toggleAllMembers;
byId("leaves-search").oninput = searchLeaves;
byId("keys-reload").onclick = reloadKeys;
document.onvisibilitychange = refresh;
refresh();

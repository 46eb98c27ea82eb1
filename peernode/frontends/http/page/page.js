// The dashboard's main loop. It polls the daemon once a second, and at once when a member changes.

import { hasGrant, isInternal, read, session, whoami } from "./modules/api.js";
import { withoutVerdicts } from "./modules/bridges.js";
import { showClients } from "./modules/clients.js";
import { showCluster, showTroubles } from "./modules/cluster.js";
import { byId, html, setText, setVisible, show } from "./modules/dom.js";
import { closeStreams, followEvents } from "./modules/events.js";
import { clock, duration, escapeInvisible, toBytes } from "./modules/format.js";
import { initKeys, refreshKeys } from "./modules/keys.js";
import { dropLeaves, refreshLeaves } from "./modules/leaves.js";
import { toggleAllMembers } from "./modules/members.js";
import { initSections } from "./modules/sections.js";

const POLL_MS = 1000, SLOW_POLL_MS = 2500, RETRY_MS = 300, DEBOUNCE_MS = 50;
const UNAUTHORIZED = 401;
const NO_REPORTS = { troubles: [], reports: [] };

let timer, debounceTimer, round = 0, isLoggedOut = false, others = NO_REPORTS, clients = {};

async function refresh() {
  const thisRound = ++round;
  clearTimeout(timer);
  if (document.hidden) dropVerdicts();
  if (document.hidden || isLoggedOut) return closeStreams();
  const identity = await whoami();
  if (thisRound !== round) return;
  if (identity.detail) return showFailure(identity);
  if (!session.grants.every((old) => identity.grants.some((it) => it.text === old.text))) {
    return location.reload(); // a grant was removed, and the page may still show data that it covered
  }
  Object.assign(session, identity);
  const overview = hasGrant("read", "status") ? await read("v1/overview") : null;
  if (thisRound !== round) return;
  if (overview?.detail) return showFailure(overview);
  timer = setTimeout(refresh, POLL_MS);
  showHeader(overview);
  setVisible({ health: overview, cluster: overview, "ring-card": overview, "rates-card": overview });
  if (overview) showCluster(overview, others);
  showClients(clients, others.reports);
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
  let dueMs = 0;
  return () => {
    if (performance.now() < dueMs) return;
    dueMs = Infinity;
    task().finally(() => (dueMs = performance.now() + intervalMs));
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

const pollLeaves = throttled(SLOW_POLL_MS, refreshLeaves);

const pollClients = throttled(SLOW_POLL_MS, async () => {
  const result = await read("v1/overview/clients"), failed = { items: [], error: result.detail };
  clients = result.detail ? Object.fromEntries(Object.entries(clients).map(([name, it]) => [name, it?.items ? failed : it])) : result;
  session.keyspaces = result.keyspaces ?? session.keyspaces;
  session.bridgeKeyspaces = [...new Set([...session.bridgeKeyspaces, ...(result.bridges?.items ?? []).map((it) => it.keyspace)])];
  showKeyCount();
  showClients(clients, others.reports);
});

function dropVerdicts() {
  others = NO_REPORTS;
  clients = withoutVerdicts(clients);
  dropLeaves("Waiting for the daemon.");
  showClients(clients, others.reports);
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
  const total = counts.reduce((sum, it) => sum + it.keys, 0), text = `${total.toLocaleString("en")} ${total === 1 ? "key" : "keys"}`;
  setVisible({ count: counts.length });
  setText("count", counts.every((it) => it.complete) ? text : total ? `at least ${text}` : "keys not counted");
}

function showFailure({ status, detail }) {
  isLoggedOut = status === UNAUTHORIZED; // each retry would ask for the password again
  document.body.className = isLoggedOut ? "logged-out" : "stale";
  setVisible({ health: true });
  dropVerdicts();
  setText("link", isLoggedOut ? "logged out" : "not connected", "dead");
  showTroubles(isLoggedOut ? "Reload the page to log in again" : "Cannot load data from the daemon", [detail]);
  timer = setTimeout(refresh, RETRY_MS);
}

initKeys();
initSections();
byId("members").onclick = askMember;
byId("members-all").onclick = toggleAllMembers;
byId("leaves-prefix").oninput = refreshLeaves;
byId("keys-reload").onclick = reloadKeys;
document.onvisibilitychange = refresh;
refresh();

// Shows what clients hold in the cluster: locks, registered services, bridges and logins.

import { hasGrant, may } from "./api.js";
import { byId, faint, html, line, note, show } from "./dom.js";
import { bytesOf, counted, display, duration, number, preview, toBytes } from "./format.js";
import { link } from "./keys.js";

export function showClients({ locks, services, bridges, logins }, reports) {
  const limited = (isComplete) => !isComplete && "Limited to your grants.";
  const hasAllKeys = hasGrant("read", "all-keys");
  showList("locks", locks, lockRow, "No lock is held.", limited(may("read", "locks", "")));
  showList("services", (hasAllKeys || hasGrant("read", "keys")) && services, serviceRow, "No service is registered.", limited(hasAllKeys));
  showList("bridges", bridges, (it) => bridgeRow(it, reports), "No files or sql command is connected.", limited(may("read", "bridges", "")));
  showList("logins", logins, loginRow, "No user is logged in on this node.", !hasGrant("admin", "status") && "Limited to your own logins.");
}

function showList(id, listing, rowOf, placeholder, caveat) {
  byId(id).closest("section").hidden = !listing;
  if (!listing) return show(id, []);
  const { items, more, error } = listing;
  const remarks = [error ?? (more ? "There are too many entries to list them all." : !items.length && placeholder), caveat];
  show(id, [...items.map(rowOf), remarks.some(Boolean) && note(remarks.filter(Boolean).join(" "))]);
}

const lockRow = (lock) =>
  html("li", {}, line(html("code", {}, display(bytesOf(lock, "name"))), html("span", {}, "held on ", html("strong", {}, lock.holder))),
    faint(`fencing token ${lock.fence}`, `about ${duration(lock.expires_in_ms)} left`));

const STATE_COLORS = { passing: "alive", failing: "dead" };

const instanceRow = ({ service, member, address, port, weight, state, reason }) =>
  html("li", {}, line(html("strong", {}, service), html("code", {}, `${address.includes(":") ? `[${address}]` : address}:${port}`),
    html("span", { class: STATE_COLORS[state] ?? "suspect" }, state)), faint(`on ${member}`, weight > 1 && `weight ${weight}`, reason));

function serviceRow(service) {
  if (service.instance) return instanceRow(service.instance);
  const { keyspace, node } = service, key = bytesOf(service, "key");
  return html("li", {}, line(link({ keyspace, key }, false, html("code", {}, display(key))), preview(service, "value"),
    faint(keyspace !== "default" && keyspace, `on ${node}`)));
}

// A bridge that hangs cannot update its stored report. Only its node's health report shows that it is running.
function bridgeRow(bridge, reports) {
  const { command, place, node, keyspace, role, files, tables, pending, paused, problems, equal, doubts = [] } = bridge;
  const report = reports.find((it) => it.name === node);
  const reported = report?.bridge_problems.filter((it) => it.bridge === `${command} ${place}`).map((it) => it.text) ?? [];
  const all = [...new Set([...problems, ...reported])];
  // A version that reports no links does not monitor bridges either.
  const isMonitored = report?.links && !report.omits_bridge_problems;
  const [, state, color] = [
    [paused?.length, "paused", "suspect"],
    [all.length, "needs attention", "dead"],
    [equal, "up to date", "alive"],
    [equal === false, "not in sync", "suspect"],
    [isMonitored && command !== "files", "running", "alive"],
    [true, "unconfirmed", "left"],
  ].find(([applies]) => applies);
  return html("li", {}, line(html("code", {}, `${command} ${place}`), html("span", { class: color }, state)),
    faint(`on ${node}`, `keyspace ${keyspace}`, role, files !== null && counted(files, "file"),
      tables.length && counted(tables.length, "table"), bridge.receive_only && "receive-only", pending && `${pending} pending`,
      bridge.bytes_remaining && `${number(bridge.bytes_remaining / 1e6)} MB to transfer`),
    [...all, ...doubts].map((it) => html("p", {}, it)), command === "files" && pathLists(bridge));
}

function pathLists({ left_out, left_out_count, conflicts, conflict_count, local_changes, local_change_count, recent }) {
  const name = (path) => html("code", {}, display(toBytes(path)));
  const list = (title, items, count, partsOf) =>
    count > 0 && html("div", { class: "paths" }, faint(title), html("ul", { "aria-label": title },
      items.map((it) => html("li", {}, ...partsOf(it))), count > items.length && note(`and ${count - items.length} more`)));
  return [
    list("Skipped", left_out, left_out_count, (it) => [name(it.path), `: ${it.why}`]),
    list("Changed only here", local_changes, local_change_count, (it) => [name(it)]),
    list("Conflict copies", conflicts, conflict_count, (it) => [name(it)]),
    list("Latest changes", recent, recent.length, (it) =>
      [name(it.path), " ", faint(`${it.change} on ${it.node}`, new Date(it.at_ms).toLocaleString())]),
  ];
}

// "Up to date" is true of the moment at which the bridges confirmed it, so it must not outlast the polling.
export function withoutVerdicts(clients) {
  const { bridges } = clients;
  return { ...clients, bridges: bridges && { ...bridges, items: bridges.items.map((it) => ({ ...it, equal: null })) } };
}

const loginRow = ({ user, frontend, address, connections }) =>
  html("li", {}, line(html("strong", {}, user), frontend, faint(address, counted(connections, "connection"))));

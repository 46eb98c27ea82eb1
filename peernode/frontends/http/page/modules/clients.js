// Shows what clients hold in the cluster: locks, registered services, bridges and logins.

import { hasGrant, may } from "./api.js";
import { bridgeRows } from "./bridges.js";
import { byId, faint, html, line, link, note, show } from "./dom.js";
import { bytesOf, countedExactly, display, duration, preview } from "./format.js";

export function showClients({ locks, services, bridges, logins }, reports, leaves) {
  const limited = (isComplete) => !isComplete && "Limited to your grants.";
  const hasAllKeys = hasGrant("read", "all-keys");
  showList("locks", locks, lockRow, "No lock is held.", limited(may("read", "locks", "")));
  showList("services", (hasAllKeys || hasGrant("read", "keys")) && services, serviceRow, "No service is registered.", limited(hasAllKeys));
  showList("bridges", bridges && { ...bridges, items: bridgeRows(bridges.items, reports, leaves) }, (it) => it, "No files or sql command is connected.", limited(may("read", "bridges", "")));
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

const loginRow = ({ user, frontend, address, connections }) =>
  html("li", {}, line(html("strong", {}, user || "Sites"), user && frontend, faint(address, countedExactly(connections, "connection"))));

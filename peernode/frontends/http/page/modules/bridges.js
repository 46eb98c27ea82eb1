// Shows each directory and database, with the machines that have its current version and those that do not.

import { covers } from "./api.js";
import { faint, html, line, note } from "./dom.js";
import { counted, countedExactly, display, duration, exact, moment, number, toBytes } from "./format.js";

const KINDS = { files: "Directory", "sql keep": "SQLite file", "sql sync": "Database" };
const PLURALS = { files: "Directories", "sql keep": "SQLite files", "sql sync": "Databases" };
const CHANGES_MAX = 3, CHAIN_GROUPS_MAX = 10, CHAIN_COPIES_MAX = 3;
const SITE_COLORS = { away: "dead", "no sender": "dead", stopped: "dead", stuck: "dead", differs: "suspect", busy: "suspect", unconfirmed: "left" };
const byName = new Intl.Collator("en", { numeric: true }).compare;

// `leaves` is null until the daemon has listed them. Until then, no count is known to be complete.
export function bridgeRows(bridges, reports, leaves) {
  const groups = groupsOf(bridges.map((it) => (leaves?.copies ? it : { ...it, version: null })), leaves?.copies ?? []);
  for (const group of groups) group.copies = group.copies.map((it) => ({ ...it, ...judge(it, reports, group.sites) }));
  if (!leaves?.total || groups.length <= CHAIN_GROUPS_MAX) return groups.map(groupRow);
  groups.sort((one, other) => isUpToDate(one) - isUpToDate(other) || (other.sites?.count ?? 0) - (one.sites?.count ?? 0));
  return [...groups.slice(0, CHAIN_GROUPS_MAX).map(groupRow), note(`and ${exact(groups.length - CHAIN_GROUPS_MAX)} more`)];
}

// A group has the `copies` on members, and the daemon's summary of those on `sites`. The keyspaces that belong to one
// site each have one summary under a pattern, which a collector's own pattern may include or be part of.
function groupsOf(bridges, summaries) {
  const groups = new Map(), patterns = summaries.filter((it) => it.keyspace.endsWith("*"));
  const idOf = ({ command, keyspace }) => `${command} ${keyspace}`, exactly = new Map(summaries.map((it) => [idOf(it), it]));
  function groupOf({ command, keyspace }, sites) {
    const id = idOf({ command, keyspace });
    if (!groups.has(id)) groups.set(id, { command, keyspace, sites, copies: [] });
    return groups.get(id);
  }
  for (const sites of summaries) if (sites.place !== null) groupOf(sites, sites);
  for (const bridge of [...bridges].sort((one, other) => byName(one.node, other.node))) {
    const overlaps = (it) => it.command === bridge.command && (covers(it.keyspace, bridge.keyspace) || covers(bridge.keyspace, it.keyspace));
    const sites = exactly.get(idOf(bridge)) ?? patterns.find(overlaps);
    groupOf(sites ?? bridge, sites).copies.push(bridge);
  }
  return [...groups.keys()].sort().map((it) => groups.get(it));
}

const isCurrent = (copy) => copy.color === "alive";
const isUpToDate = ({ copies, sites }) => copies.every(isCurrent) && sites?.current === sites?.count;

function groupRow(group) {
  const { command, keyspace, copies, sites } = group, isFolded = Boolean(sites) && keyspace.endsWith("*");
  const current = copies.filter(isCurrent), others = copies.filter((it) => !isCurrent(it));
  const places = [...new Set(copies.map((it) => it.place))], sample = isFolded ? null : current[0] ?? copies.find((it) => it.gone_ms === null);
  const place = sites?.place ?? (copies.find((it) => it.is_local) ?? sample ?? copies[0]).place;
  const evidence = current.every((it) => it.is_confirmed) && !sites ? "confirmed just now" : "by their latest reports";
  const count = sites ? `${exact(sites.current)} of ${countedExactly(sites.count, "site")}` : `${current.length} of ${copies.length}`;
  const shown = isFolded ? others.slice(0, CHAIN_COPIES_MAX) : others, rows = shown.map((it) => copyRow(it, it.place !== place));
  const omitted = others.length - shown.length + (sites ? sites.count - sites.current - sites.others.length : 0);
  const chips = isFolded ? [...new Map(current.map((it) => [it.node, it])).values()].filter(({ node }) => others.every((it) => it.node !== node)) : current;
  rows.push(...(sites?.others ?? []).map(siteRow));
  return html("li", {},
    line(html("strong", {}, isFolded ? PLURALS[command] : KINDS[command]), html("code", {}, place),
      html("strong", { class: `count ${isUpToDate(group) ? "alive" : "suspect"}` }, `${count} up to date`),
      faint(!isFolded && places.length > 1 && counted(places.length - 1, "other path"), `${command}, keyspace ${keyspace}`,
        sample?.command === "files" && counted(sample.files, "file"), sample?.tables.length && counted(sample.tables.length, "table"))),
    [...new Set(copies.flatMap((it) => it.doubts))].map((it) => html("p", {}, it)),
    html("div", { class: "copies" },
      rows.length && html("ul", { "aria-label": "Not known to be up to date" }, rows, omitted && note(`and ${exact(omitted)} more`)),
      chips.length + (sites?.current ?? 0) && html("div", {}, faint(`Up to date, ${evidence}`), html("ul", { class: "chips", "aria-label": "Up to date" },
        chips.map((it) => html("li", { class: "alive", title: it.place }, `✓ ${it.node}`, ["writes", "sends"].includes(it.role) && ` (${it.role})`)),
        sites?.current && html("li", { class: "alive" }, `✓ ${countedExactly(sites.current, "site")}`))),
      sample?.command === "files" && sample.conflict_count + sample.recent.length && html("div", {},
        pathList("Conflict copies", sample.conflicts, sample.conflict_count, (it) => [pathName(it)]),
        pathList("Latest changes", sample.recent.slice(0, CHANGES_MAX), Math.min(CHANGES_MAX, sample.recent.length), (it) =>
          [pathName(it.path), " ", faint(`${it.change} on ${it.node}`, moment(it.at_ms))]))));
}

// A bridge that hangs cannot update its stored report. Only its node's health report shows that.
// A copy whose sender is a site has no writer among the members, so the summary of the sites compares it.
function judge({ command, place, node, role, paused, problems, version, gone_ms, is_away }, reports, sites) {
  const report = reports.find((it) => it.name === node), age = report?.age_ms ? ` (${duration(report.age_ms)} ago)` : "";
  const reported = report?.bridge_problems.filter((it) => it.bridge === `${command} ${place}` && !problems.includes(it.text)) ?? [];
  const all = is_away || gone_ms !== null ? [] : [...problems, ...reported.map((it) => it.text + age)];
  const [, state, color] = [
    [is_away, "away", "dead"],
    [gone_ms !== null, "stopped", "dead"],
    [paused?.length, "paused", "suspect"],
    [all.length, "needs attention", "dead"],
    [version === "current", "up to date", "alive"],
    [version === "older", "behind", "suspect"],
    [version, "not in sync", "suspect"],
    [role === "receives" && sites?.current, "up to date", "alive"],
    [true, "unconfirmed", "left"],
  ].find(([applies]) => applies);
  return { state, color, problems: all };
}

function copyRow(copy, hasOwnPlace) {
  const { node, place, state, color, role, pending, problems, version, gone_ms, bytes_remaining } = copy;
  const isGone = copy.is_away || gone_ms !== null;
  const remarks = isGone
    ? [version && lastVersion(version === "current"), !copy.is_away && `last seen ${duration(gone_ms)} ago`]
    : [role, copy.receive_only && "receive-only", pending && `${pending} pending`, bytes_remaining && `${number(bytes_remaining / 1e6)} MB to transfer`];
  return html("li", {},
    html("strong", {}, node), " ", html("span", { class: `state ${color}` }, state), " ", faint(...remarks, hasOwnPlace && place),
    problems.map((it) => html("p", {}, it)),
    copy.command === "files" && !isGone && [
      pathList("Skipped", copy.left_out, copy.left_out_count, (it) => [pathName(it.path), `: ${it.why}`]),
      pathList("Changed only here", copy.local_changes, copy.local_change_count, (it) => [pathName(it)]),
    ]);
}

const siteRow = ({ user, state, equal }) =>
  html("li", {}, html("strong", {}, user), " ", html("span", { class: `state ${SITE_COLORS[state]}` }, state), " ",
    state === "away" && equal !== null && faint(lastVersion(equal)));

const lastVersion = (isCurrent) => (isCurrent ? "had the current version" : "did not have the current version");

const pathName = (path) => html("code", {}, display(toBytes(path)));

const pathList = (title, items, count, partsOf) =>
  count > 0 && html("div", { class: "paths" }, faint(title), html("ul", { "aria-label": title },
    items.map((it) => html("li", {}, ...partsOf(it))), count > items.length && note(`and ${count - items.length} more`)));

// "Up to date" is true of the moment at which it was checked, so it must not outlast the polling.
export function withoutVerdicts(clients) {
  const { bridges } = clients;
  return { ...clients, bridges: bridges && { ...bridges, items: bridges.items.map((it) => ({ ...it, version: null })) } };
}

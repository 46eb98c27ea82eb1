// Shows each directory and database, with the machines that have its current version and those that do not.

import { faint, html, line, note } from "./dom.js";
import { counted, display, duration, moment, number, toBytes } from "./format.js";

const KINDS = { files: "Directory", "sql keep": "SQLite file", "sql sync": "Database" };
const CHANGES_MAX = 3;
const byName = new Intl.Collator("en", { numeric: true }).compare;

export function groupsOf(bridges) {
  const groups = new Map();
  for (const bridge of [...bridges].sort((one, other) => byName(one.node, other.node))) {
    const id = `${bridge.command} ${bridge.keyspace}`;
    groups.set(id, [...(groups.get(id) ?? []), bridge]);
  }
  return [...groups.keys()].sort().map((it) => groups.get(it));
}

export function groupRow(bridges, reports) {
  const copies = bridges.map((it) => ({ ...it, ...judge(it, reports) })), { command, keyspace } = copies[0];
  const current = copies.filter((it) => it.state === "up to date"), others = copies.filter((it) => !current.includes(it));
  const places = [...new Set(copies.map((it) => it.place))], sample = current[0] ?? copies.find((it) => it.gone_ms === null);
  const { place } = copies.find((it) => it.is_local) ?? sample ?? copies[0];
  const evidence = current.every((it) => it.is_confirmed) ? "confirmed just now" : "by their latest reports";
  return html("li", {},
    line(html("strong", {}, KINDS[command]), html("code", {}, place),
      html("strong", { class: `count ${others.length ? "suspect" : "alive"}` }, `${current.length} of ${copies.length} up to date`),
      faint(places.length > 1 && counted(places.length - 1, "other path"), `${command}, keyspace ${keyspace}`,
        sample?.command === "files" && counted(sample.files, "file"), sample?.tables.length && counted(sample.tables.length, "table"))),
    [...new Set(copies.flatMap((it) => it.doubts))].map((it) => html("p", {}, it)),
    html("div", { class: "copies" },
      others.length && html("ul", { "aria-label": "Not known to be up to date" }, others.map((it) => copyRow(it, it.place !== place))),
      current.length && html("div", {}, faint(`Up to date, ${evidence}`), html("ul", { class: "chips", "aria-label": "Up to date" },
        current.map((it) => html("li", { class: "alive", title: it.place }, `✓ ${it.node}`, ["writes", "sends"].includes(it.role) && ` (${it.role})`)))),
      sample?.command === "files" && sample.conflict_count + sample.recent.length && html("div", {},
        pathList("Conflict copies", sample.conflicts, sample.conflict_count, (it) => [pathName(it)]),
        pathList("Latest changes", sample.recent.slice(0, CHANGES_MAX), Math.min(CHANGES_MAX, sample.recent.length), (it) =>
          [pathName(it.path), " ", faint(`${it.change} on ${it.node}`, moment(it.at_ms))]))));
}

// A bridge that hangs cannot update its stored report. Only its node's health report shows that.
function judge({ command, place, node, paused, problems, version, gone_ms, is_away }, reports) {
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
    [true, "unconfirmed", "left"],
  ].find(([applies]) => applies);
  return { state, color, problems: all };
}

function copyRow(copy, hasOwnPlace) {
  const { node, place, state, color, role, pending, problems, version, gone_ms, bytes_remaining } = copy;
  const isGone = copy.is_away || gone_ms !== null;
  const remarks = isGone
    ? [version && (version === "current" ? "had the current version" : "did not have the current version"), !copy.is_away && `last seen ${duration(gone_ms)} ago`]
    : [role, copy.receive_only && "receive-only", pending && `${pending} pending`, bytes_remaining && `${number(bytes_remaining / 1e6)} MB to transfer`];
  return html("li", {},
    html("strong", {}, node), " ", html("span", { class: `state ${color}` }, state), " ", faint(...remarks, hasOwnPlace && place),
    problems.map((it) => html("p", {}, it)),
    copy.command === "files" && !isGone && [
      pathList("Skipped", copy.left_out, copy.left_out_count, (it) => [pathName(it.path), `: ${it.why}`]),
      pathList("Changed only here", copy.local_changes, copy.local_change_count, (it) => [pathName(it)]),
    ]);
}

const pathName = (path) => html("code", {}, display(toBytes(path)));

const pathList = (title, items, count, partsOf) =>
  count > 0 && html("div", { class: "paths" }, faint(title), html("ul", { "aria-label": title },
    items.map((it) => html("li", {}, ...partsOf(it))), count > items.length && note(`and ${count - items.length} more`)));

// "Up to date" is true of the moment at which it was checked, so it must not outlast the polling.
export function withoutVerdicts(clients) {
  const { bridges } = clients;
  return { ...clients, bridges: bridges && { ...bridges, items: bridges.items.map((it) => ({ ...it, version: null })) } };
}

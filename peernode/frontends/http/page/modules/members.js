// Shows the table of members: since when each is away, its version, and the address from which it connects.

import { byId, faint, html, setText, setVisible, show } from "./dom.js";
import { counted, countedExactly, duration, moment } from "./format.js";

export const SIGNS = { alive: "✓", suspect: "?", stalled: "‖", dead: "✕", left: "–" };
const GROUPS = ["away", "not reached", "alive", "left"];
const LINK_NAMES_MAX = 4;
const byName = new Intl.Collator("en", { numeric: true }).compare;

// Those that are away come first, so that they are seen without scrolling.
export function showMembers(overview, reports, links, siteCounts) {
  const dropped = overview.roster.filter(({ id }) => !overview.members.some((it) => it.id === id));
  const members = [...overview.members, ...dropped], away = awayIds(overview);
  const groupOf = ({ id, state }) => GROUPS.indexOf(away.has(id) ? "away" : state === "alive" ? "alive" : state === "left" ? "left" : "not reached");
  const sorted = [...members].sort((one, other) => groupOf(one) - groupOf(other) || other.self - one.self || byName(one.name, other.name));
  const counts = GROUPS.map((name, group) => [members.filter((it) => groupOf(it) === group).length, name]);
  setText("members-summary", counts.filter(([count]) => count).map((it) => it.join(" ")).join(" · "));
  show("members", sorted.map((member) => html("tr", {},
    html("th", { scope: "row" }, member.name),
    html("td", {}, html("span", { class: member.state }, `${SIGNS[member.state]} ${member.state}`), awayText(member, overview)),
    html("td", {}, member.version),
    html("td", {}, addressText(member)),
    html("td", {}, details(member, overview, links, siteCounts), reportAge(member, reports.find((it) => it.id === member.id))))));
  showToggle();
}

// Members that are expected back, and that neither this node nor a peer hears.
export const awayIds = ({ roster }) => new Set(roster.filter((it) => !it.present && it.state !== "alive").map((it) => it.id));

export function toggleAllMembers() {
  byId("cluster").classList.toggle("expanded");
  showToggle();
}

// Many browsers hide their scroll bars, so a table that is cut would look complete.
function showToggle() {
  const box = byId("members").closest(".scrolls"), isExpanded = byId("cluster").matches(".expanded");
  setText("members-all", isExpanded ? "Show fewer" : `Show all ${counted(byId("members").rows.length, "member")}`);
  setVisible({ "members-all": isExpanded || box.scrollHeight > box.clientHeight });
}

// The time at which the state changed would be later, and starts again when this node restarts.
function awayText({ id, state }, { roster, now_ms }) {
  const entry = roster.find((it) => it.id === id), seenMs = entry?.last_seen_ms;
  if (state === "alive" || entry?.present) return null;
  if (!seenMs) return html("div", { class: "faint" }, entry ? "never heard" : "not expected back");
  return [`, last heard ${duration(Math.max(0, now_ms - seenMs))} ago`, html("div", { class: "faint" }, moment(seenMs))];
}

// All sites may advertise the same private address, so the one at the other end of the link comes first.
function addressText({ address, seen_at, state, behind_nat }) {
  const isTranslated = seen_at && address.replace(/:\d+$|[[\]]/g, "") !== seen_at;
  if (!isTranslated) return [address, behind_nat && html("div", { class: "faint" }, "behind NAT")];
  return [`${state === "alive" ? "" : "last "}${seen_at}`, html("div", { class: "faint" }, `${behind_nat ? "NAT: " : "advertises "}${address}`)];
}

function details(member, { members, sync }, links, siteCounts) {
  const lag = sync.peers.find((it) => it.name === member.name && it.state === member.state), isAlive = member.state === "alive";
  const lags = member.self || !lag || lag.compared === false ? [] : [
    lag.ahead && `lacks ${counted(lag.ahead, "write")}`,
    lag.behind && `has ${counted(lag.behind, "write")} that this node lacks`,
    lag.pending_shards && `${counted(lag.pending_shards, "shard")} pending`,
    lag.pending_blobs && `is fetching ${counted(lag.pending_blobs, "blob")}`,
    lag.pending_blobs === null && "blobs unconfirmed",
  ];
  if (isAlive && lags.length && !lags.some(Boolean)) lags.push(sync.in_sync ? "in sync" : "no known lag");
  const trip = !member.self && member.rtt_ms != null && `${member.rtt_ms.toFixed(1)} ms`;
  const profile = member.dead_after_ms > 0 && html("span", { title: `dead after ${member.dead_after_ms / 1000} s` }, `${member.network} · `);
  const sites = Object.hasOwn(siteCounts, member.name) && `${countedExactly(siteCounts[member.name], "site")} connected`;
  const peers = members.length > 1 && linksText(links.get(member.id), members);
  return html("span", { class: "faint" }, profile, faint(member.why !== "linked" && member.why, trip, ...lags, peers, sites));
}

function linksText(peers, members) {
  if (!peers?.size || peers.size > LINK_NAMES_MAX) return peers && counted(peers.size, "link");
  return `links to ${members.filter((it) => peers.has(it.id)).map((it) => it.name).join(", ")}`;
}

function reportAge({ state, name, id }, report) {
  return state === "alive" && report?.age_ms !== null && html("div", { class: "faint" },
    report ? `report ${duration(report.age_ms)} old ` : "no report ",
    html("button", { type: "button", "data-id": id, "data-name": name, "aria-label": `Ask now for a report of ${name}` }, "Ask now"));
}

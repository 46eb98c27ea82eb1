// Shows the table of members: since when each is away, its version, and the address from which it connects.

import { faint, html, setText, show } from "./dom.js";
import { counted, duration, moment } from "./format.js";

export const SIGNS = { alive: "✓", suspect: "?", stalled: "‖", dead: "✕", left: "–" };
const LINK_NAMES_MAX = 4;
const byName = new Intl.Collator("en", { numeric: true }).compare;

// Those that are away come first, so that they are seen without scrolling.
export function showMembers(overview, reports, links) {
  const dropped = overview.roster.filter(({ id }) => !overview.members.some((it) => it.id === id));
  const members = [...overview.members, ...dropped], isAlive = (member) => member.state === "alive", away = members.filter((it) => !isAlive(it));
  const sorted = [...members].sort((one, other) => isAlive(one) - isAlive(other) || other.self - one.self || byName(one.name, other.name));
  setText("members-summary", [`${members.length - away.length} alive`, away.length && `${away.length} away`].filter(Boolean).join(" · "));
  show("members", sorted.map((member) => html("tr", {},
    html("th", { scope: "row" }, member.name),
    html("td", {}, html("span", { class: member.state }, `${SIGNS[member.state]} ${member.state}`), awayText(member, overview)),
    html("td", {}, member.version),
    html("td", {}, addressText(member)),
    html("td", {}, details(member, overview, links), reportAge(member, reports.find((it) => it.id === member.id))))));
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

function details(member, { members, sync }, links) {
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
  return html("span", { class: "faint" }, profile, faint(member.why !== "linked" && member.why, trip, ...lags, linksText(links.get(member.id), members)));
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

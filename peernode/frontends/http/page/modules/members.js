// Shows the table of members: since when each is away, its version, and the address from which it connects.

import { faint, html, setText, show } from "./dom.js";
import { counted, duration, moment } from "./format.js";

export const SIGNS = { alive: "✓", suspect: "?", stalled: "‖", dead: "✕", left: "–" };
const LINK_NAMES_MAX = 4;
const byName = new Intl.Collator("en", { numeric: true }).compare;

// Those that are away come first, so that they are seen without scrolling.
export function showMembers(overview, reports, links) {
  const members = overview.members, isAlive = (member) => member.state === "alive", away = members.filter((it) => !isAlive(it));
  const sorted = [...members].sort((one, other) => isAlive(one) - isAlive(other) || other.self - one.self || byName(one.name, other.name));
  setText("members-summary", [`${members.length - away.length} alive`, away.length && `${away.length} away`].filter(Boolean).join(" · "));
  show("members", sorted.map((member) => html("tr", {},
    html("th", { scope: "row" }, member.name),
    html("td", {}, html("span", { class: member.state }, `${SIGNS[member.state]} ${member.state}`), awayText(member, overview.now_ms)),
    html("td", {}, member.version),
    html("td", {}, addressText(member)),
    html("td", {}, details(member, overview, links), reportAge(member, reports.find((it) => it.id === member.id))))));
}

function awayText({ state, since_ms }, nowMs) {
  return state !== "alive" && [` for ${duration(Math.max(0, nowMs - since_ms))}`, html("div", { class: "faint" }, `since ${moment(since_ms)}`)];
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
  const trip = !member.self && member.rtt_ms !== null && `${member.rtt_ms.toFixed(1)} ms`;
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

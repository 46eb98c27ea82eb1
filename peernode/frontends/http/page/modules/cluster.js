// Shows the health of the cluster, its members and their links, the rates of this node, and the placement of shards.

import { byId, faint, html, line, setText, show, svg } from "./dom.js";
import { counted, duration, number, preview } from "./format.js";
import { awayIds, showMembers, SIGNS } from "./members.js";

const SAMPLE_INTERVAL_MS = 500, SAMPLES_MAX = 61, RING_MAX = 256, RING_NAMES_MAX = 12;
const GRID_CELLS_MAX = 4096, REPORT_AGE_MAX_MS = 3_600_000;
const REPLICA_SIGNS = { primary: "★", ready: "●", filling: "◐", "handing off": "→", missing: "○" };
const SHARD_COLORS = { ok: "alive", moving: "suspect", degraded: "dead", unavailable: "dead" };
const RATES = { entries: "entries stored", events: "events", bytes: "bytes of peer traffic" };

const samples = [];

export function showCluster(overview, { troubles, reports }) {
  const all = [...overview.troubles, ...troubles], links = linksOf(overview, reports);
  showTroubles(all.length ? "Problems found" : verdictWithoutProblems(overview, reports), all);
  showBasis(overview, reports);
  showMembers(overview, reports, links);
  showRing(overview, links, new Set(reports.filter((it) => it.age_ms !== null).map((it) => it.id)));
  showRates(overview);
  showShards(overview);
}

// A member that has not reported lately may have a problem, and one that was shut down is none for `health`.
function verdictWithoutProblems(overview, reports) {
  const recent = new Set(reports.filter((it) => it.age_ms < REPORT_AGE_MAX_MS).map((it) => it.id)), away = awayIds(overview).size;
  const verdict = overview.members.every((it) => it.state !== "alive" || recent.has(it.id)) ? "Healthy" : "No problems known";
  return away ? `${verdict}, but ${counted(away, "member")} ${away === 1 ? "is" : "are"} away` : verdict;
}

export function showTroubles(verdict, reasons) {
  const withCommands = (reason) =>
    reason.split(/(?<=: )(peernode [^;]+?)(?=;|\. |$)/).map((part, place) => (place % 2 ? html("code", {}, part) : part));
  setText("verdict", verdict);
  byId("health").className = reasons.length ? "dead" : "alive";
  show("troubles", reasons.map((reason) => html("li", {}, withCommands(reason))));
}

function showBasis({ members }, reports) {
  const ages = reports.map((it) => it.age_ms).filter((it) => it !== null);
  const missing = members.filter((member) => member.state === "alive" && !reports.some((it) => it.id === member.id));
  setText("basis", [
    ages.length && `Metered or slow links delay reports: this uses ${counted(ages.length, "report")} from up to ${duration(Math.max(...ages))} ago.`,
    missing.length && `There is no report from ${counted(missing.length, "live member")}.`,
  ].filter(Boolean).join(" "));
}

// Maps the id of each member that has just reported its links to the ids of its peers.
function linksOf({ members }, reports) {
  const known = new Set(members.map((it) => it.id));
  return new Map(reports.filter((it) => it.links && it.age_ms === null).map(({ id, links }) => [id, new Set(links.filter((it) => known.has(it)))]));
}

// This node is at the top. A line is drawn only for a direct link that at least one of its ends has reported.
function showRing({ members: [self, ...others] }, links, unasked) {
  const isDrawnLast = (member) => others.length >= RING_MAX && member.state === "alive";
  const present = [self, ...others.filter((it) => it.state !== "left").sort((one, other) => isDrawnLast(one) - isDrawnLast(other))];
  const points = present.slice(0, RING_MAX).map((member, index, all) => {
    const angle = (2 * Math.PI * index) / all.length;
    return { ...member, x: 88 * Math.sin(angle), y: all.length === 1 ? 0 : -74 * Math.cos(angle) };
  });
  const lines = points.flatMap((from, index) => points.slice(index + 1).flatMap((to) => {
    const ends = [links.get(from.id)?.has(to.id), links.get(to.id)?.has(from.id)].filter(Boolean).length;
    const attributes = { class: ends === 2 || unasked.has(from.id) || unasked.has(to.id) ? "alive" : "suspect", x1: from.x, y1: from.y, x2: to.x, y2: to.y };
    return ends ? [svg("line", attributes, svg("title", {}, [from.name, to.name].sort().join(" – ")))] : [];
  }));
  const scale = Math.min(1, RING_NAMES_MAX / points.length), omitted = present.length - points.length;
  show("ring", [
    svg("g", { "stroke-width": 1.3 * scale }, lines),
    ...points.map((it) =>
      svg("g", { class: it.state, transform: `translate(${it.x} ${it.y}) scale(${scale})` },
        svg("title", {}, it.name),
        svg("circle", { r: 13 }),
        svg("text", {}, SIGNS[it.state]),
        scale === 1 && svg("text", { class: "name", x: it.x / 6, y: it.y > 0 ? 25 : -25 }, preview(it, "name", 12)))),
  ]);
  setText("ring-legend", [
    `${counted(lines.length, "link")} reported by ${links.size} of ${counted(present.length, "member")}`,
    lines.some((it) => it.matches(".suspect")) && "dashed: reported by one end only",
    others.some((it) => it.via) && `${counted(others.filter((it) => it.via).length, "member")} reached through a relay`,
    omitted && `${counted(omitted, "member")} not drawn`,
  ].filter(Boolean).join(" · "));
}

function showRates({ status, counts }) {
  const last = samples.at(-1), sample = { ...counts, run: status.run, ms: status.uptime_ms };
  if (last && last.run !== sample.run) samples.length = 0;
  if (!samples.length || sample.ms >= last.ms + SAMPLE_INTERVAL_MS) samples.push(sample);
  samples.splice(0, samples.length - SAMPLES_MAX);
  show("rates", Object.entries(RATES).map(([name, words]) => {
    const rates = samples.slice(1).map((it, place) => (1000 * (it[name] - samples[place][name])) / (it.ms - samples[place].ms));
    const top = Math.max(1, ...rates);
    const points = rates.map((rate, place) => `${SAMPLES_MAX - rates.length + place},${20 - (19 * rate) / top}`);
    return html("li", {},
      line(html("strong", {}, `${number(rates.at(-1) ?? 0)}/s`), words, faint(`peak ${number(Math.max(0, ...rates))}`)),
      svg("svg", { viewBox: `1 0 ${SAMPLES_MAX - 2} 21`, preserveAspectRatio: "none", "aria-hidden": true },
        svg("polyline", { points: points.join(" ") })));
  }));
}

function replicaRole(shard, name) {
  if (shard.filling.includes(name)) return "filling";
  if (!shard.ready.includes(name)) return shard.assigned.includes(name) ? "missing" : "";
  if (!shard.assigned.includes(name)) return "handing off";
  return shard.primary === name ? "primary" : "ready";
}

// Each grid has a row per member and a column per shard. A very large one lists the unsettled members first, and is cut.
function showShards({ placements }) {
  byId("shards").hidden = !placements.length;
  setText("shard-legend", Object.entries(REPLICA_SIGNS).map(([role, sign]) => `${sign} ${role}`).join(" · "), "faint");
  show("placements", placements.map(({ keyspace, summary, state, shards, replicas, on, map, members }) => {
    const rowsMax = Math.floor(GRID_CELLS_MAX / shards), omitted = members.length - rowsMax;
    const isSettled = (member) => omitted > 0 && member.ready === member.assigned;
    const rows = members.sort((one, other) => isSettled(one) - isSettled(other)).slice(0, rowsMax).map(({ name, zone }) =>
      html("tr", {}, html("th", { scope: "row" }, name, " ", faint(zone)), map.map((shard) => {
        const role = replicaRole(shard, name);
        return html("td", { class: SHARD_COLORS[shard.state], title: role }, REPLICA_SIGNS[role]);
      })));
    const heading = ["Member", ...map.map((it) => `${it.shard}`)].map((it) => html("th", { scope: "col", class: "faint" }, it));
    return html("li", { tabindex: 0, "data-id": keyspace },
      line(html("strong", {}, keyspace), html("span", { class: SHARD_COLORS[state] }, summary),
        faint(counted(shards, "shard"), counted(replicas, "replica"), ...on, omitted > 0 && `${counted(omitted, "member")} not shown`)),
      html("table", { "aria-label": `Shards of ${keyspace}` }, html("tr", {}, heading), rows));
  }));
}

// Shows the health of the cluster, its members and their links, the rates of this node, and the placement of shards.

import { conflictCount } from "./conflicts.js";
import { byId, faint, html, line, setText, setVisible, show, svg } from "./dom.js";
import { counted, duration, number, preview } from "./format.js";
import { sitesVerdict } from "./leaves.js";
import { awayIds, showMembers, SIGNS } from "./members.js";

const SAMPLE_INTERVAL_MS = 500, RATES_MS = 60_000, RING_MAX = 256, RING_NAMES_MAX = 12;
const CHAIN_TROUBLES_MAX = 2, GRID_CELLS_MAX = 4096, REPORT_AGE_MAX_MS = 3_600_000;
const REPLICA_SIGNS = { primary: "★", ready: "●", filling: "◐", "handing off": "→", missing: "○" };
const SHARD_COLORS = { ok: "alive", moving: "suspect", degraded: "dead", unavailable: "dead" };
const RATES = { entries: "entries stored", events: "events", bytes: "bytes between members" };

const samples = [];

// `leaves` is null until the daemon has listed them.
export function showCluster(overview, { troubles, reports }, leaves) {
  const links = linksOf(overview, reports), unlisted = leaves?.detail ? [`The sites cannot be listed: ${leaves.detail}`] : [];
  showVerdict(overview, reports, [...overview.troubles, ...troubles, ...unlisted], leaves);
  showBasis(overview, reports);
  showMembers(overview, reports, links, leaves?.connected ?? {});
  showRing(overview, links, new Set(reports.filter((it) => it.age_ms !== null).map((it) => it.id)));
  showRates(overview);
  showShards(overview);
}

// A member that was shut down and a conflict are no problems for `health`, so the verdict names them.
function showVerdict(overview, reports, troubles, leaves) {
  const away = awayIds(overview).size, absence = away && `${counted(away, "member")} ${away === 1 ? "is" : "are"} away`;
  const caveat = [absence, conflictCount && `the keys have ${conflictCount}`].filter(Boolean).join(" and ");
  setVisible({ doctor: !leaves?.total || troubles.length });
  if (leaves?.total) {
    const remark = troubles.length ? `the ${overview.members.length === 1 ? "server" : "cluster"} has problems` : caveat;
    const verdict = [sitesVerdict(leaves), remark].filter(Boolean).join(leaves.attention ? ", and " : ", but ");
    return showTroubles(verdict, troubles, `chain ${troubles.length || leaves.attention ? "dead" : "alive"}`, CHAIN_TROUBLES_MAX);
  }
  if (troubles.length) return showTroubles("Problems found", troubles, "dead");
  if (!leaves || conflictCount === null) return showTroubles("Checking", [], "left");
  showTroubles([verdictWithoutProblems(overview, reports), caveat].filter(Boolean).join(", but "), [], "alive");
}

// A member that has not reported lately may have a problem.
function verdictWithoutProblems({ members }, reports) {
  const recent = new Set(reports.filter((it) => it.age_ms < REPORT_AGE_MAX_MS).map((it) => it.id));
  return members.every((it) => it.state !== "alive" || recent.has(it.id)) ? "Healthy" : "No problems known";
}

export function showTroubles(verdict, reasons, className, unfoldedMax = Infinity) {
  const withCommands = (reason) =>
    reason.split(/(?<=: )(peernode [^;]+?)(?=;|\. |$)/).map((part, place) => (place % 2 ? html("code", {}, part) : part));
  setText("verdict", verdict);
  byId("health").className = className;
  const rows = reasons.map((reason) => html("li", {}, withCommands(reason))), folded = rows.splice(unfoldedMax);
  const more = folded.length && html("details", {}, html("summary", {}, `${folded.length} more`), html("ul", {}, folded));
  show("troubles", [...rows, more && html("li", {}, more)]);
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
  setVisible({ "ring-card": present.length > 1 });
  const points = present.slice(0, RING_MAX).map((member, index, all) => {
    const angle = (2 * Math.PI * index) / all.length;
    return { ...member, x: 88 * Math.sin(angle), y: -74 * Math.cos(angle) };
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

function showRates({ status, counts, members }) {
  const last = samples.at(-1), sample = { ...counts, run: status.run, ms: status.uptime_ms };
  if (last && last.run !== sample.run) samples.length = 0;
  if (!samples.length || sample.ms >= last.ms + SAMPLE_INTERVAL_MS) samples.push(sample);
  while (samples[1]?.ms < sample.ms - RATES_MS) samples.shift();
  show("rates", Object.entries(RATES).filter(([name]) => name !== "bytes" || members.length > 1).map(([name, words]) => {
    const rates = samples.slice(1).map((it, place) => (1000 * (it[name] - samples[place][name])) / (it.ms - samples[place].ms));
    const top = Math.max(1, ...rates);
    const points = rates.map((rate, place) => `${(samples[place + 1].ms - samples.at(-1).ms) / 1000},${20 - (19 * rate) / top}`);
    return html("li", {},
      line(html("strong", {}, `${number(rates.at(-1) ?? 0)}/s`), words, faint(`peak ${number(Math.max(0, ...rates))}`)),
      svg("svg", { viewBox: `${-RATES_MS / 1000} 0 ${RATES_MS / 1000} 21`, preserveAspectRatio: "none", "aria-hidden": true },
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

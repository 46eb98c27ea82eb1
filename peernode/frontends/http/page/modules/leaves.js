// Shows the leaves, which the page calls sites. The daemon selects the rows, with the worst first.

import { read } from "./api.js";
import { byId, faint, html, line, note, setText, setVisible, show } from "./dom.js";
import { duration, exact, moment, toBytes } from "./format.js";

const UNFOLDED_MAX = 5, PROBLEMS_UNFOLDED_MAX = 3, MINUTE_MS = 60_000;

const searchText = () => byId("leaves-search").value.trim();

// Returns the daemon's response, or its error, after showing it. A response to an earlier search is only returned.
export async function refreshLeaves() {
  const search = searchText(), leaves = await read("v1/overview/leaves", { search: toBytes(search) });
  if (leaves.detail) dropLeaves(leaves.detail);
  else if (search === searchText()) showLeaves(leaves, search);
  return leaves;
}

export function dropLeaves(reason) {
  setText("leaves-summary", "");
  setVisible({ "leaves-more": false, "leaves-fine": false });
  show("leaves-worst", [], reason);
}

export function sitesVerdict({ total, attention }) {
  const fine = total - attention;
  if (total === 1) return fine ? "The only site is fine" : "The only site has a problem";
  if (!attention) return total === 2 ? "Both sites are fine" : `All ${exact(total)} sites are fine`;
  return `${exact(fine)} of ${exact(total)} sites ${fine === 1 ? "is" : "are"} fine`;
}

function showLeaves({ total, counts, attention, matching, matching_attention, items }, search) {
  const troubled = items.filter((it) => it.site_problems.length), fine = items.filter((it) => !it.site_problems.length);
  const away = counts.away ?? 0, fineCount = matching - matching_attention, moreCount = matching_attention - UNFOLDED_MAX;
  const omitted = (count) => count > 0 && note(`${exact(count)} more are not shown. Search for them.`);
  setVisible({ "leaves-card": total, "leaves-more": moreCount > 0, "leaves-fine": fineCount });
  if (total && byId("leaves-card").nextElementSibling !== byId("bridges-card")) byId("leaves-card").after(byId("bridges-card"));
  setText("leaves-summary", [
    away && `${exact(away)} away`,
    attention > away && `${exact(attention - away)} connected with problems`,
  ].filter(Boolean).join(" · "));
  show("leaves-worst", troubled.slice(0, UNFOLDED_MAX).map(troubledRow), search && !matching && "No site matches.");
  setText("leaves-more-title", `${exact(moreCount)} more with problems`);
  show("leaves-more-rows", [...troubled.slice(UNFOLDED_MAX).map(troubledRow), omitted(matching_attention - troubled.length)]);
  setText("leaves-fine-title", fineCount === 1 ? "1 site that is fine" : `${exact(fineCount)} sites that are fine`);
  show("leaves-fine-rows", [...fine.map(fineRow), omitted(fineCount - fine.length)]);
}

export function unfoldMatches() {
  byId("leaves-more").open = byId("leaves-fine").open = Boolean(searchText());
}

function troubledRow(leaf) {
  const { user, state, connected, away_ms, problem_ms } = leaf, problems = leaf.site_problems.filter((it) => it !== state);
  const status = away_ms ? `away for ${duration(away_ms)}` : `problem for ${duration(problem_ms)}`;
  const hadEarlierProblems = !connected && away_ms > 0 && problem_ms > away_ms + MINUTE_MS;
  const lines = problems.map((it) => html("p", {}, it)), folded = lines.splice(PROBLEMS_UNFOLDED_MAX);
  return html("li", { "data-id": leaf.id || user },
    line(html("strong", {}, user), html("strong", { class: "dead" }, status),
      faint(`${hadEarlierProblems ? "problems " : ""}since ${moment(Date.now() - Math.max(problem_ms, away_ms))}`), description(leaf)),
    lines, folded.length && html("details", {}, html("summary", {}, `${folded.length} more`), folded));
}

const fineRow = (leaf) =>
  html("li", {}, line(html("strong", {}, leaf.user), faint(...leaf.remarks), description(leaf)));

const description = ({ user, name, connected, member, version, tags }) =>
  faint(name !== user && name, member && `${connected ? "" : "last "}on ${member}`, version, ...Object.entries(tags).map((it) => it.join("=")));

// Shows the leaves. The daemon selects the rows, with those that need attention first.

import { read } from "./api.js";
import { byId, faint, html, line, note, setText, setVisible, show } from "./dom.js";
import { duration, toBytes } from "./format.js";

const STATE_COLORS = { current: "alive", behind: "suspect", away: "dead" };

export async function refreshLeaves() {
  const prefix = byId("leaves-prefix").value.trim();
  const { detail, counts, attention, matching, items } = await read("v1/overview/leaves", { prefix: toBytes(prefix) });
  if (prefix !== byId("leaves-prefix").value.trim()) return;
  if (detail) return dropLeaves(detail);
  const states = Object.keys(STATE_COLORS).filter((it) => counts[it]).map((it) => `${counts[it]} ${it}`);
  setVisible({ "leaves-card": states.length });
  setText("leaves-summary", [...states, attention && `${attention} to check`].filter(Boolean).join(" · "));
  const more = matching > items.length && note(`${matching - items.length} more are not shown. Type the beginning of a user's name.`);
  show("leaves", [...items.map(leafRow), more], "No leaf has such a user.");
}

export function dropLeaves(reason) {
  setText("leaves-summary", "");
  show("leaves", [], reason);
}

function leafRow({ user, state, member, away_ms, version, tags, remarks }) {
  const contact = state === "away" ? `for ${duration(away_ms)}, last on ${member}` : `on ${member}`;
  const tagTexts = Object.entries(tags).map((it) => it.join("="));
  return html("li", {},
    line(html("strong", {}, user), html("span", { class: STATE_COLORS[state] }, state), faint(contact, version, ...tagTexts)),
    remarks.map((it) => html("div", { class: "faint" }, it)));
}

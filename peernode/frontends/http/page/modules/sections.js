// The bar that leads to the sections on a narrow screen. It has buttons, because the URL's fragment names the open key.

import { byId, html, show } from "./dom.js";

function showSections() {
  const sections = [...document.querySelectorAll("main section:not([hidden])")], top = byId("sections").offsetHeight;
  const inView = sections.filter((it) => it.getBoundingClientRect().bottom > 2 * top && it.getBoundingClientRect().top < innerHeight);
  // The last sections cannot scroll to the top, so the one with the focus comes first.
  const current = inView.find((it) => it.contains(document.activeElement)) ?? inView[0];
  const wasCurrent = byId("sections").querySelector("[aria-current=true]")?.textContent;
  show("sections", sections.map((it) =>
    html("button", { type: "button", "data-id": it.getAttribute("aria-labelledby"), "aria-current": it === current }, it.dataset.name)));
  if (byId("sections").matches(":active")) return; // a button that is held down must stay under the finger
  const button = byId("sections").children[sections.indexOf(current)];
  if (button && button.textContent !== wasCurrent) byId("sections").scrollLeft = button.offsetLeft - (innerWidth - button.offsetWidth) / 2;
}

function goToSection({ target }) {
  if (!target.matches("button")) return;
  const title = byId(target.dataset.id);
  title.tabIndex = -1;
  title.focus({ preventScroll: true });
  title.closest("section").scrollIntoView();
  showSections();
}

export function initSections() {
  const observer = new MutationObserver(showSections);
  for (const section of document.querySelectorAll("main section")) observer.observe(section, { attributeFilter: ["hidden"] });
  window.onscroll = window.onresize = showSections;
  byId("sections").onclick = goToSection;
}

// Sorts the regions, and refreshes the page every five seconds unless text is selected.
// The page also works without it.
"use strict";
const shown = () => document.querySelector("main");
const focusable = () => [...shown().querySelectorAll("a, summary")];
const lists = () => [...shown().querySelectorAll(".rows")];
// The URL's fragment names the column, so the order survives a refresh.
const sort = () => {
  for (const link of shown().querySelectorAll(".sortable th a")) {
    const head = link.parentElement;
    head.removeAttribute("aria-sort");
    if (link.hash !== location.hash) continue;
    head.setAttribute("aria-sort", head.dataset.order);
    const sign = head.dataset.order === "ascending" ? 1 : -1;
    const value = (row) => sign * row.cells[head.cellIndex].dataset.value;
    const body = head.closest("table").tBodies[0];
    body.append(...[...body.rows].sort((left, right) => value(left) - value(right)));
  }
};
addEventListener("hashchange", sort);
sort();
setInterval(async () => {
  if (document.hidden || String(getSelection()) !== "") return;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(4000) });
    const next = new DOMParser().parseFromString(await response.text(), "text/html");
    const main = next.querySelector("main");
    if (!main) throw new Error("the response is not a status page");
    const open = [...shown().querySelectorAll("details[open]")].map((part) => part.id);
    const scrolled = lists().map((list) => list.scrollTop);
    const focused = focusable().indexOf(document.activeElement);
    shown().replaceWith(main);
    shown().querySelectorAll("details").forEach((part) => { part.open = open.includes(part.id); });
    sort();
    lists().forEach((list, place) => { list.scrollTop = scrolled[place] ?? 0; });
    focusable()[focused]?.focus({ preventScroll: true });
    document.title = next.title;
    document.body.classList.remove("stale");
  } catch {
    document.body.classList.add("stale");
  }
}, 5000);

// Sorts the regions, and refreshes the page every five seconds unless text is selected
// or the page has a form. The page also works without it.
"use strict";
const shown = () => document.querySelector("main");
const focusable = () => [...shown().querySelectorAll("a, summary")];
const lists = () => [...shown().querySelectorAll(".rows")];
const openParts = () => new Map([...shown().querySelectorAll("details")].map((part) => [part.id, part.open]));
const served = openParts();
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
  if (document.hidden || String(getSelection()) !== "" || shown().querySelector("form")) return;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(4000) });
    const next = new DOMParser().parseFromString(await response.text(), "text/html");
    const main = next.querySelector("main");
    if (!main) throw new Error("the response is not a status page");
    const open = openParts();
    const scrolled = lists().map((list) => list.scrollTop);
    const focused = focusable().indexOf(document.activeElement);
    shown().replaceWith(main);
    // A part stays as the reader has left it, unless the node now opens or closes it.
    for (const part of shown().querySelectorAll("details")) {
      const isAsBefore = served.get(part.id) === part.open;
      served.set(part.id, part.open);
      if (isAsBefore && open.has(part.id)) part.open = open.get(part.id);
    }
    sort();
    lists().forEach((list, place) => { list.scrollTop = scrolled[place] ?? 0; });
    focusable()[focused]?.focus({ preventScroll: true });
    document.title = next.title;
    document.body.classList.remove("stale");
  } catch {
    document.body.classList.add("stale");
  }
}, 5000);

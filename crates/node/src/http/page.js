// Sorts the regions, and refreshes the page every five seconds. Whenever it shows older data than
// that, it says so. The page also works without this script.
"use strict";
const REFRESH_MS = 5000;
const TIMEOUT_MS = 4000;
// The title of the page whose content is shown. That of the cluster page is its verdict.
let title = document.title;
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
const replace = (main) => {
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
};
const refresh = async () => {
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    // The login has ended, and a reload leads to the form.
    if (response.status === 401 || response.status === 403) return location.reload();
    const next = new DOMParser().parseFromString(await response.text(), "text/html");
    // A proxy's error page or login page may have a `main` too.
    const main = next.querySelector("#stale ~ main");
    if (!main) throw new Error("the response is not a status page");
    // New content would clear a selection that the reader is about to copy. Only a new verdict may.
    const isPaused = next.title === title && !getSelection().isCollapsed;
    if (!isPaused) replace(main);
    document.title = title = next.title;
    document.body.dataset.state = isPaused ? "paused" : "current";
  } catch {
    document.title = "Not responding · StrataKV";
    document.body.dataset.state = "stale";
  }
};
// The search form shows no state, and a refresh would clear its fields.
if (!shown().querySelector("form")) {
  setInterval(refresh, REFRESH_MS);
  // Browsers slow down or stop the timers of a hidden tab.
  document.addEventListener("visibilitychange", refresh);
}

// Refreshes the page every five seconds, unless text is selected. The page also works without it.
"use strict";
const shown = () => document.querySelector("main");
const focusable = () => [...shown().querySelectorAll("a, summary")];
setInterval(async () => {
  if (document.hidden || String(getSelection()) !== "") return;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(4000) });
    const next = new DOMParser().parseFromString(await response.text(), "text/html");
    const main = next.querySelector("main");
    if (!main) throw new Error("the response is not a status page");
    const open = [...shown().querySelectorAll("details")].map((part) => part.open);
    const focused = focusable().indexOf(document.activeElement);
    shown().replaceWith(main);
    shown().querySelectorAll("details").forEach((part, place) => { part.open = open[place]; });
    focusable()[focused]?.focus({ preventScroll: true });
    document.title = next.title;
    document.body.classList.remove("stale");
  } catch {
    document.body.classList.add("stale");
  }
}, 5000);

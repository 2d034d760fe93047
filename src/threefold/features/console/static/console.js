// Keeps the live parts of a page current, marks those without a recent answer, and shows times in the viewer's zone.
//   data-live="URL"  replaced by that URL's HTML while the tab is visible, every 1.5 s or every data-every milliseconds
//   data-empty       a live part that the page does not contain yet
//   data-pieces      of a live part: only those of its children are replaced that have changed
//   data-once="URL"  loaded once
// After a replacement, the element receives the event "part".
(() => {
  "use strict";
  const INTERVAL_MS = 1500;
  const STALE_MS = 3500; // counted from the request, so an answer that took long is not current
  const TIMEOUT_MS = 30000;
  const OFFLINE_MS = 4000;
  const format = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
  const zone = format.resolvedOptions().timeZone;
  const offline = document.querySelector("[data-offline]");
  const asked = new Map(); // for each live part, when its content was requested
  let answered = Date.now();
  let unreachable = false;

  const localise = (root) => {
    for (const time of root.querySelectorAll("time[data-exact]")) {
      const date = new Date(time.dateTime);
      if (!Number.isNaN(date.getTime())) time.textContent = format.format(date);
    }
    for (const input of root.querySelectorAll("input[name=zone]")) input.value = zone;
    for (const label of root.querySelectorAll("[data-zone]")) label.textContent = zone;
  };

  const sources = new WeakMap(); // for each child of a part with data-pieces, its HTML as it arrived
  const fill = (part, html) => {
    if (!("pieces" in part.dataset)) return void (part.innerHTML = html);
    const arrived = [...Object.assign(document.createElement("template"), { innerHTML: html }).content.children];
    const shown = [...part.children];
    arrived.forEach((each, index) => {
      if (sources.get(shown[index]) === each.outerHTML) return;
      sources.set(each, each.outerHTML);
      if (shown[index]) shown[index].replaceWith(each);
      else part.append(each);
    });
    shown.slice(arrived.length).forEach((each) => each.remove());
  };

  // The focus and the opened details survive a replacement.
  const replace = (part, html) => {
    const controls = () => [...part.querySelectorAll("a, button, summary, [tabindex]")];
    const focused = controls().indexOf(document.activeElement);
    const opened = [...part.querySelectorAll("details")].map((each) => each.open);
    fill(part, html);
    part.querySelectorAll("details").forEach((each, index) => { each.open = opened[index] ?? each.open; });
    controls()[focused]?.focus({ preventScroll: true });
    start(part);
    part.dispatchEvent(new Event("part", { bubbles: true }));
  };

  const get = async (url, timeout) => {
    try {
      const response = await fetch(url, { headers: { "X-Part": "1" }, signal: timeout && AbortSignal.timeout(timeout) });
      if (response.status === 403 || response.headers.has("x-reload")) return location.reload();
      if (!response.headers.get("content-type")?.startsWith("text/html") || response.status > 500) throw new Error();
      const html = await response.text();
      [answered, unreachable] = [Date.now(), false];
      return html;
    } catch {
      unreachable = true;
    } finally {
      mark();
    }
  };

  const mark = () => {
    const now = Date.now();
    for (const [part, at] of asked) {
      const limit = STALE_MS + Math.max(0, (part.dataset.every ?? 0) - INTERVAL_MS);
      if (part.isConnected) part.classList.toggle("stale", unreachable || now - at > limit);
      else asked.delete(part);
    }
    const silent = unreachable || (asked.size > 0 && !document.hidden && now - answered > 2 * OFFLINE_MS);
    if (silent && offline.hidden) offline.querySelector("time").textContent = format.format(answered);
    offline.hidden = !silent;
  };

  const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
  const visible = () => new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));

  const keepLive = async (part) => {
    const every = Number(part.dataset.every ?? INTERVAL_MS);
    let shown;
    asked.set(part, Date.now());
    if (!("empty" in part.dataset)) await pause(Math.min(every, INTERVAL_MS / 2));
    while (part.isConnected) {
      while (document.hidden) await visible();
      const began = Date.now();
      const html = await get(part.dataset.live, TIMEOUT_MS);
      if (html !== undefined) {
        if (html !== shown) replace(part, (shown = html));
        asked.set(part, began);
        mark();
      }
      await pause(Math.max(200, every - (Date.now() - began)));
    }
  };

  const loadOnce = async (part) => {
    let html;
    while (part.isConnected && (html = await get(part.dataset.once)) === undefined) await pause(INTERVAL_MS);
    if (html !== undefined) replace(part, html);
  };

  const start = (root) => {
    localise(root);
    root.querySelectorAll("[data-live]").forEach(keepLive);
    root.querySelectorAll("[data-once]").forEach(loadOnce);
  };

  // A preview reads the stores, which takes long while they are silent.
  document.addEventListener("click", (event) => {
    if (!event.ctrlKey && !event.metaKey) event.target.closest('a.button[href*="/actions/"]')?.classList.add("opening");
  });
  // The confirmation sends what the field shows, so a changed value leads to a new preview and not to the old action.
  document.addEventListener("input", ({ target }) => {
    const confirmed = target.matches("[data-confirmed]") && document.querySelector(".confirm")?.elements[target.name];
    if (confirmed) confirmed.value = target.value;
  });
  addEventListener("pageshow", () => document.querySelectorAll(".opening").forEach((each) => each.classList.remove("opening")));

  start(document);
  localStorage.setItem("link", document.querySelector(".brand").pathname); // for enter.js; no other port can read it
  setInterval(mark, 250);
  document.addEventListener("visibilitychange", () => {
    if (!document.hidden && !unreachable) answered = Math.max(answered, Date.now() - OFFLINE_MS);
    mark();
  });
  const current = document.querySelector(".console-menu [aria-current]");
  current?.parentElement.scrollTo({ left: current.offsetLeft - (innerWidth - current.offsetWidth) / 2 });
})();

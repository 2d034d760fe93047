// The live stream: a region with data-live="kind:id" (or "kind") reloads when that record changes. The stream is open only
// while the page is visible, because browsers limit the connections to a site, and all tabs share them.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const MAX_SILENCE_MS = 4000;
  const RELOAD_RETRY_MS = 5000;
  const UNKNOWN = { state: "unknown", protection: "unknown", tone: "grey", words: "Protection unknown", title: "This page has no answer from the CRM's server." };
  let stream = null;
  let retryDelayMs = 2000;
  let missedChanges = false; // there may have been changes while the stream was closed
  const refreshTimers = new Map();

  const isTypingIn = (region) => {
    const active = document.activeElement;
    return active && region.contains(active) && active.matches("input, textarea, select, [contenteditable]");
  };

  const refresh = (region) => {
    if (isTypingIn(region)) {
      region.addEventListener("focusout", () => setTimeout(() => region.isConnected && refresh(region)), { once: true });
      return;
    }
    clearTimeout(refreshTimers.get(region));
    const wasReloading = isReloading(region); // that answer may have been rendered before this change
    refreshTimers.set(region, setTimeout(() => { // several changes often arrive together: reload once
      refreshTimers.delete(region);
      if (wasReloading || isReloading(region)) refreshSuccessor(region);
      else if (region.isConnected) self.htmx?.trigger(region, "live");
    }, 120));
  };

  // htmx drops a request that waits for another one if that one replaces the element.
  const isReloading = (region) => region.isConnected && region.matches(".htmx-request");
  const refreshSuccessor = (region) => {
    const current = region.isConnected ? region : document.getElementById(region.id);
    if (current?.matches("[data-live]")) refresh(current);
  };

  for (const eventName of ["htmx:sendError", "htmx:timeout"])
    document.addEventListener(eventName, ({ target, detail }) => {
      if (detail.requestConfig.triggeringEvent?.type === "live") setTimeout(refreshSuccessor, RELOAD_RETRY_MS, target);
    });

  // A region can reload at any moment. Its open menu and sections are opened again, by their ids. The menu's button or
  // the focused section stays at its place on the screen, and keeps the focus.
  const openerOf = (menuId) => document.querySelector(`[popovertarget="${menuId}"]`);
  const noteView = (region) => {
    const menu = region.querySelector(".menu:popover-open");
    const [menuId, entryText] = [menu?.id, menu?.querySelector(":focus")?.textContent];
    const sectionId = region.querySelector("details[id] > summary:focus")?.parentElement.id;
    const findAnchor = () => (menuId ? openerOf(menuId) : sectionId && document.getElementById(sectionId)?.firstElementChild);
    const top = findAnchor()?.getBoundingClientRect().top;
    const { id: regionId, scrollLeft } = region;
    const openIds = [...region.querySelectorAll("details[id][open]")].map(({ id }) => id);
    return () => {
      for (const id of openIds) document.getElementById(id)?.setAttribute("open", "");
      if (scrollLeft) document.getElementById(regionId)?.scrollTo({ left: scrollLeft });
      const anchor = findAnchor();
      if (!anchor) return;
      if (menuId) anchor.click(); // the button becomes the menu's anchor
      const entries = [...(anchor.popoverTargetElement?.querySelectorAll("a, button") ?? [])];
      (entries.find((entry) => entry.textContent === entryText) ?? anchor).focus({ preventScroll: true });
      scrollBy(0, anchor.getBoundingClientRect().top - top);
    };
  };
  const restoreView = new WeakMap(); // by request
  document.addEventListener("htmx:beforeSwap", ({ detail: { target, xhr } }) => {
    if (target.matches("[data-live]")) restoreView.set(xhr, noteView(target));
  });
  // After times.js, whose texts can change the height.
  document.addEventListener("htmx:afterSettle", ({ detail: { xhr } }) => {
    restoreView.get(xhr)?.();
    restoreView.delete(xhr);
  });

  const findRegions = (...names) => {
    const nameSet = new Set(names);
    return [...document.querySelectorAll("[data-live]")].filter((region) => region.dataset.live.split(/\s+/).some((name) => nameSet.has(name)));
  };

  // A banner changes only with its text, so that a screen reader does not repeat it with each heartbeat.
  const setText = (element, text) => {
    if (element.textContent !== text) element.textContent = text;
  };

  const showIncidents = (incidents) => {
    const banner = document.querySelector("[data-incidents]");
    if (!banner) return;
    const links = incidents.map(({ id, title, exercise }) =>
      Object.assign(document.createElement("a"), { href: `/incidents/${id}`, textContent: `${exercise ? "Exercise" : "Incident"}: ${title}` }));
    const text = (elements) => [...elements].map((link) => link.href + link.textContent).join();
    if (text(links) !== text(banner.children)) banner.replaceChildren(...links);
    banner.hidden = !links.length;
    document.dispatchEvent(new CustomEvent("threefold:incidents", { detail: incidents }));
  };

  const showIndicator = ({ state, protection, tone, title, words }) => {
    for (const chip of document.querySelectorAll("[data-site]")) {
      Object.assign(chip.dataset, { state, protection, tone });
      chip.title = title;
      setText(chip, words);
    }
  };

  // The indicator is only as current as the last heartbeat (live.py).
  let silenceTimer = null;
  const expectHeartbeat = () => {
    clearTimeout(silenceTimer);
    silenceTimer = setTimeout(showIndicator, MAX_SILENCE_MS, UNKNOWN);
  };

  let writeMode = "";
  let alerts = "";
  let measured = "";
  const showSiteStatus = (site) => {
    const mode = site.waiting ? "waiting" : site.writes;
    if (writeMode && writeMode !== mode) document.dispatchEvent(new Event("threefold:site"));
    writeMode = mode;
    showIndicator(site);
    expectHeartbeat();
    if (alerts !== String(site.alerts ?? "")) findRegions("notifications").forEach(refresh);
    if (measured !== `${site.protection} ${site.alerts}`) document.dispatchEvent(new Event("threefold:protection"));
    measured = `${site.protection} ${site.alerts}`;
    alerts = String(site.alerts ?? "");
    for (const banner of document.querySelectorAll("[data-waiting]")) {
      banner.hidden = !site.waiting;
      setText(banner.querySelector("[data-waiting-line]"), site.waiting ?? "");
    }
    for (const banner of document.querySelectorAll("[data-site-banner]")) {
      banner.hidden = !site.line;
      setText(banner.querySelector("[data-site-line]"), site.line);
    }
    for (const banner of document.querySelectorAll("[data-lacking]")) {
      banner.hidden = !site.lacking;
      setText(banner.querySelector("[data-lacking-line]"), site.lacking);
    }
    showIncidents(site.incidents ?? []);
  };

  const showPresence = (people) => document.dispatchEvent(new CustomEvent("threefold:presence", { detail: people }));

  const redirectToSignIn = () =>
    threefold.isSigningOut || location.assign(`/signin?to=${encodeURIComponent(location.pathname + location.search)}`);

  // The server refused the stream: check whether the session is still valid.
  const checkSessionAndReconnect = async () => {
    const response = await threefold.device.fetch("/connect/me").catch(() => null);
    if (response && (response.status === 401 || response.status === 403)) return redirectToSignIn();
    retryDelayMs = Math.min(retryDelayMs * 2, 60000);
    setTimeout(connect, retryDelayMs * (0.75 + Math.random() / 2));
  };

  const connect = () => {
    if (stream || document.hidden || !document.querySelector(".frame")) return;
    const viewing = document.querySelector("[data-viewing]")?.dataset.viewing; // colleagues see who has a case open
    stream = new EventSource(viewing ? `/live?viewing=${viewing}` : "/live");
    expectHeartbeat();
    stream.onopen = () => {
      retryDelayMs = 2000;
      measured = "";
      if (missedChanges) document.querySelectorAll("[data-live]").forEach(refresh);
      missedChanges = false;
      document.dispatchEvent(new Event("threefold:connected"));
    };
    stream.onmessage = (event) => {
      const { kind, id } = JSON.parse(event.data);
      findRegions(kind, `${kind}:${id}`).forEach(refresh);
    };
    stream.addEventListener("all", () => document.querySelectorAll("[data-live]").forEach(refresh));
    stream.addEventListener("site", (event) => showSiteStatus(JSON.parse(event.data)));
    stream.addEventListener("presence", (event) => showPresence(JSON.parse(event.data)));
    stream.addEventListener("signed-out", () => {
      disconnect();
      redirectToSignIn();
    });
    stream.onerror = () => {
      missedChanges = true;
      showPresence([]);
      showIndicator(UNKNOWN);
      if (stream?.readyState === EventSource.CLOSED) {
        disconnect();
        checkSessionAndReconnect();
      }
    };
  };

  const disconnect = () => {
    stream?.close();
    stream = null;
  };

  addEventListener("DOMContentLoaded", connect);
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) {
      disconnect();
      showIndicator(UNKNOWN);
      missedChanges = true;
    } else connect();
  });
  addEventListener("pagehide", disconnect);
  addEventListener("pageshow", (event) => {
    if (!event.persisted) return;
    missedChanges = true;
    connect();
  });
})();

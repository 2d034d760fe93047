// Messages that the server received while the database was down. They are listed next to the outbox until they are
// entered; failed ones stay until the user dismisses them. The server has the state. This device stores only which
// results it has already shown.
(() => {
  "use strict";
  const { store, device } = self.threefold;
  const INTERVAL_MS = 3000;
  let timer = null;

  const element = (tag, className, text) => Object.assign(document.createElement(tag), { className, textContent: text || "" });

  const renderMessage = (message) => {
    const rejected = message.state === "rejected";
    const item = element("li", "");
    item.dataset.intake = message.id;
    const content = element("div", "grow");
    const header = element("div", "row");
    header.append(element("span", "strong", message.title || "Untitled"), element("span", `pill tone-${rejected ? "red" : "amber"}`, rejected ? "Not entered" : "Received"));
    const time = element("time", "");
    time.dateTime = message.taken_at;
    time.dataset.when = "ago";
    const detail = element("p", "muted small");
    detail.append("Received ", time);
    content.append(header, detail);
    if (rejected) content.append(element("p", "small", self.threefold.problemText(message.problem)));
    item.append(content);
    if (rejected) {
      const dismissButton = element("button", "button small plain", "Dismiss");
      dismissButton.type = "button";
      dismissButton.addEventListener("click", () => dismiss(message.id));
      item.append(dismissButton);
    }
    return item;
  };

  const dismiss = async (id) => {
    await store.put("notes", { ...(await loadStoredStates()), [id]: "seen" }, "intake");
    pollIntake();
  };

  const loadStoredStates = async () => (await store.get("notes", "intake").catch(() => null)) || {};

  const renderMessages = (items) => {
    const waiting = items.filter(({ state }) => state === "waiting");
    for (const list of document.querySelectorAll("[data-intake-list]")) {
      list.replaceChildren(...items.map(renderMessage));
      list.closest("[data-intake-card]")?.toggleAttribute("hidden", items.length === 0);
    }
    for (const count of document.querySelectorAll("[data-intake-count]")) count.textContent = items.length;
    const badge = document.getElementById("intake-badge");
    if (badge) {
      badge.hidden = items.length === 0;
      badge.title = waiting.length ? `${waiting.length} received while the system was down` : "A message could not be entered";
      badge.querySelector(".badge").className = `badge tone-${waiting.length < items.length ? "red" : "amber"}`;
    }
    document.dispatchEvent(new Event("threefold:shown"));
  };

  // Report each new result once, and update the page.
  const notifyResults = (items, previous) => {
    let resultCount = 0;
    for (const { id, state, title, link } of items) {
      if (previous[id] !== "waiting" || state === "waiting") continue;
      resultCount += 1;
      const href = link && !link.startsWith("/api/") ? link : "";
      if (state === "applied") self.threefold.toast?.(`Entered: ${title || "your message"}`, href ? { action: "Open", href } : {});
      else self.threefold.toast?.(`Not entered: ${title || "your message"}`, { bad: true });
    }
    if (resultCount) for (const region of document.querySelectorAll("[data-live]")) self.htmx?.trigger(region, "live");
  };

  const pollIntake = async () => {
    clearTimeout(timer);
    if (!document.querySelector(".frame") || document.hidden) return;
    let response = null;
    try {
      response = await device.fetch("/api/v1/intake?mine=true", { headers: { Accept: "application/json" } });
      if (!response.ok) throw new Error(String(response.status));
      const { items } = await response.json();
      const previous = await loadStoredStates();
      const current = Object.fromEntries(items.filter(({ id, state }) => state === "waiting" || previous[id]).map(({ id, state }) => [id, previous[id] === "seen" ? "seen" : state]));
      await store.put("notes", current, "intake");
      notifyResults(items, previous);
      const visible = items.filter(({ id, state }) => state === "waiting" || (state === "rejected" && current[id] !== "seen"));
      renderMessages(visible);
      if (visible.some(({ state }) => state === "waiting")) timer = setTimeout(pollIntake, INTERVAL_MS);
    } catch {
      if (response?.status !== 401 && response?.status !== 403) timer = setTimeout(pollIntake, INTERVAL_MS * 2);
    }
  };

  document.addEventListener("threefold:done", () => setTimeout(pollIntake, 0));
  document.addEventListener("htmx:afterRequest", ({ detail: { xhr } }) => xhr.status === 202 && pollIntake());
  addEventListener("threefold:sent", ({ detail: { responseBody } }) =>
    responseBody?.state === "waiting" && pollIntake());
  document.addEventListener("threefold:connected", pollIntake);
  document.addEventListener("threefold:site", pollIntake);
  document.addEventListener("visibilitychange", () => document.hidden || pollIntake());
  addEventListener("DOMContentLoaded", pollIntake);
})();

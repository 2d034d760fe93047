// The bell and the counters in the page title and the menu, read marks, presence on the page of a case, and suggestions
// after an @.
// Requests that the user did not ask for fail without a message, and are repeated when the server is back.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const POLL_MS = 30_000; // a hidden page has no live stream
  const POLL_LIMIT_MS = 12 * 3_600_000; // a page that stays hidden must not keep its session alive
  const WRITING_REPEAT_MS = 10_000;
  const WRITING_PAUSE_MS = 120_000;
  const OPENED = "threefold-notification";
  const SHOWN = "threefold-shown-alerts";

  const request = (url, options) => threefold.device.fetch(url, options).catch(() => null);
  const post = (url, fields) => request(url, { method: "POST", body: new URLSearchParams(fields) });
  const element = (tag, properties) => Object.assign(document.createElement(tag), properties);

  // ---- The bell.
  const bell = document.getElementById("bell");
  const panel = document.getElementById("bell-panel");
  let lastLoad = 0;
  const loadBell = async () => {
    if (!bell) return;
    const thisLoad = ++lastLoad;
    const response = await request("/notifications/bell");
    const html = response?.ok && (await response.text().catch(() => ""));
    if (!html || thisLoad !== lastLoad) return;
    const hadFocus = panel.contains(document.activeElement);
    const focusedId = document.activeElement?.id;
    panel.innerHTML = html;
    if (hadFocus) (document.getElementById(focusedId) || panel.querySelector("a")).focus();
    document.dispatchEvent(new Event("threefold:shown"));
    showCount();
    showSetAside(panel.querySelector("[data-set-aside]")?.dataset.setAside ?? "0");
  };

  const showSetAside = (count) => {
    for (const badge of document.querySelectorAll("[data-set-aside-count]")) {
      badge.hidden = count === "0";
      badge.replaceChildren(count, element("span", { className: "hear", textContent: count === "1" ? " e-mail to review" : " e-mails to review" }));
    }
  };

  // A fault or a mass change counts until the panel has shown it on this device: the database may confirm no read mark.
  const showCount = () => {
    const stored = panel.querySelector("[data-count]")?.dataset.count ?? "0";
    const alerts = [...panel.querySelectorAll("[data-alert]")].map((alert) => alert.dataset.alert);
    const shown = panel.matches(":popover-open") ? alerts : (localStorage.getItem(SHOWN) ?? "").split("\n");
    if (alerts.length) localStorage.setItem(SHOWN, alerts.filter((id) => shown.includes(id)).join("\n"));
    else localStorage.removeItem(SHOWN);
    const count = stored.endsWith("+") ? stored : String(Number(stored) + alerts.filter((id) => !shown.includes(id)).length);
    const badge = bell.querySelector("[data-bell-count]");
    badge.hidden = count === "0";
    badge.replaceChildren(count, element("span", { className: "hear", textContent: " unread" }));
    document.title = badge.hidden ? pageTitle : `(${count}) ${pageTitle}`;
  };
  panel?.addEventListener("toggle", showCount);
  const pageTitle = document.title;
  bell?.addEventListener("live", loadBell);

  let hiddenSince = Date.now();
  setInterval(() => document.hidden && Date.now() - hiddenSince < POLL_LIMIT_MS && loadBell(), POLL_MS);

  document.addEventListener("click", async ({ target }) => {
    const opened = target.closest?.("[data-notification]");
    if (opened) sessionStorage.setItem(OPENED, opened.dataset.notification); // the next page reports it
    const button = target.closest?.("[data-read-all]");
    if (!button) return;
    const response = await post("/notifications/read", { newest: button.dataset.readAll });
    if (response?.ok) return document.querySelectorAll("[data-live~=notifications]").forEach((region) => self.htmx.trigger(region, "live"));
    const problem = await response?.json().catch(() => null);
    threefold.toast(response ? threefold.problemText(problem, response.status) : "No connection. Please try again.", { bad: true });
  });

  // ---- Read marks. The server puts a marker into the conversation if it shows something new.
  let leaving = false;
  const reportRead = async () => {
    const marker = document.querySelector("[data-read]:not([data-sent])");
    if (!marker || document.hidden || leaving) return;
    const { read, seen, notifications } = marker.dataset;
    marker.dataset.sent = "";
    if (!(await post(read, { seen, notifications }))?.ok) delete marker.dataset.sent;
  };
  for (const name of ["htmx:afterSettle", "threefold:connected", "threefold:site"]) document.addEventListener(name, reportRead);
  document.addEventListener("htmx:beforeRequest", ({ target }) => (leaving ||= target.id === "mark-unread"));
  document.addEventListener("htmx:afterRequest", ({ target, detail }) => {
    if (target.id === "mark-unread") leaving = detail.xhr.status === 200;
  });

  // ---- Presence.
  const presence = document.querySelector("[data-viewing]");
  document.addEventListener("threefold:presence", ({ detail: people }) => {
    presence?.replaceChildren(...people.map(({ name, writing }) =>
      element("span", { className: `pill tone-${writing ? "amber" : "blue"}`, textContent: `${name} is ${writing ? "writing a reply" : "viewing"}` })));
  });

  let typedAt = 0;
  let announcedAt = 0; // 0: the colleagues see "is viewing"
  const announceWriting = () => {
    const writing = !document.hidden && Date.now() - typedAt < WRITING_PAUSE_MS && !!document.getElementById("answer-body")?.value.trim();
    if (writing ? Date.now() - announcedAt < WRITING_REPEAT_MS : !announcedAt) return;
    announcedAt = writing ? Date.now() : 0;
    post(presence.dataset.writing, { writing });
  };
  if (presence) {
    setInterval(announceWriting, 1000); // the form is emptied without an input event after it is sent
    document.addEventListener("input", ({ target }) => {
      if (target.id !== "answer-body") return;
      typedAt = Date.now();
      announceWriting();
    });
  }

  // ---- Mentions: arrow keys choose a name, Enter or Tab inserts it, Escape closes the list.
  const MAX_SUGGESTIONS = 6;
  const LETTERS = { ł: "l", ø: "o", đ: "d", ð: "d", ı: "i", ß: "ss" };
  const plain = (text) => text.toLowerCase().normalize("NFKD").replace(/\p{M}/gu, "").replace(/[łøđðıß]/g, (letter) => LETTERS[letter]);
  const typedName = (field) => /(?<![\p{L}\p{N}_@/])@(?! )([^@\n]{0,60})$/u.exec(field.value.slice(0, field.selectionStart))?.[1];
  const anchor = element("div", { className: "mention-anchor" });
  const list = anchor.appendChild(element("ul", { className: "mention-list", id: "mention-list", role: "listbox", ariaLabel: "Colleagues" }));
  let colleagues = null;
  let suggestingIn = null;

  const closeSuggestions = () => {
    anchor.remove();
    for (const name of ["aria-autocomplete", "aria-controls", "aria-activedescendant"]) suggestingIn?.removeAttribute(name);
    suggestingIn = null;
  };
  const select = (option) => {
    for (const each of list.children) each.ariaSelected = String(each === option);
    suggestingIn.setAttribute("aria-activedescendant", option.id);
  };
  const suggest = async (field) => {
    if (typedName(field) !== undefined && !colleagues) {
      const response = await request("/notifications/colleagues");
      if (response?.ok) colleagues = await response.json();
    }
    const typed = typedName(field);
    const matches = (name) => ` ${plain(name)}`.includes(` ${plain(typed)}`);
    const names = typed === undefined ? [] : (colleagues || []).filter(matches).slice(0, MAX_SUGGESTIONS);
    if (!names.length || document.activeElement !== field) return closeSuggestions();
    list.replaceChildren(...names.map((name, number) => element("li", { id: `mention-${number}`, role: "option", textContent: name })));
    suggestingIn = field;
    field.after(anchor);
    field.setAttribute("aria-autocomplete", "list");
    field.setAttribute("aria-controls", list.id);
    select(list.firstElementChild);
    list.scrollIntoView({ block: "nearest" });
  };
  const insert = (option) => {
    const field = suggestingIn;
    const typed = typedName(field);
    closeSuggestions();
    if (typed === undefined) return;
    field.setRangeText(`${option.textContent} `, field.selectionStart - typed.length, field.selectionStart, "end");
    field.dispatchEvent(new Event("input", { bubbles: true }));
  };

  document.addEventListener("input", (event) => {
    if (event.isTrusted && event.target.matches("#answer-body, [data-mentions]")) suggest(event.target);
  });
  document.addEventListener("focusout", ({ target }) => target === suggestingIn && closeSuggestions());
  document.addEventListener("click", ({ target }) => target === suggestingIn && closeSuggestions());
  list.addEventListener("mousedown", (event) => event.preventDefault()); // the text area keeps the focus
  list.addEventListener("click", ({ target }) => target.matches("li") && insert(target));
  document.addEventListener("keydown", (event) => {
    if (event.target !== suggestingIn || event.isComposing || event.ctrlKey || event.metaKey || event.shiftKey) return;
    if (["ArrowLeft", "ArrowRight", "Home", "End"].includes(event.key)) return closeSuggestions();
    const chosen = list.querySelector("[aria-selected=true]");
    if (event.key === "ArrowDown") select(chosen.nextElementSibling || list.firstElementChild);
    else if (event.key === "ArrowUp") select(chosen.previousElementSibling || list.lastElementChild);
    else if (event.key === "Enter" || event.key === "Tab") insert(chosen);
    else if (event.key === "Escape") closeSuggestions();
    else return;
    event.preventDefault();
    event.stopPropagation();
  }, true);

  document.addEventListener("visibilitychange", () => {
    hiddenSince = Date.now();
    reportRead();
  });
  addEventListener("DOMContentLoaded", async () => {
    const opened = sessionStorage.getItem(OPENED);
    sessionStorage.removeItem(OPENED);
    await Promise.all([reportRead(), opened && post("/notifications/read", { notifications: opened })]);
    loadBell();
  });
})();

// Shared by all pages with navigation: toasts, dialogs, keyboard shortcuts, idempotency keys for htmx requests, signing
// out, and the offline banner.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  sessionStorage.removeItem("threefold-shell"); // this page has loaded, so shell.js counts its reloads from zero

  // Toasts are part of the header, so they cover nothing. Where the header has no room for them, it grows.
  const TOAST_MS = 7000;
  const MIN_TOAST_MS = 1500;
  const header = document.querySelector(".top");
  const region = document.getElementById("toasts");
  const emptyHeaderHeight = header?.offsetHeight ?? 0;
  const headerGrowth = () => (header?.offsetHeight ?? 0) - emptyHeaderHeight;
  if (header && region) {
    header.insertBefore(region, header.querySelector(":scope > .site-chip, :scope > #outbox-badge"));
    new ResizeObserver(() => document.documentElement.style.setProperty("--top-height", `${header.offsetHeight}px`)).observe(header);
  }

  // Change the toasts and scroll so that the content moves by `shift(pixels that the header grew)`.
  const changeToasts = (change, shift) => {
    const contentTop = () => document.getElementById("main")?.getBoundingClientRect().top ?? 0;
    const [top, growth] = [contentTop(), headerGrowth()];
    change();
    if (headerGrowth() !== growth) scrollBy(0, contentTop() - top - shift(headerGrowth() - growth));
  };

  // A toast expires only if the content can stay in its place. Otherwise a button could move away under a finger.
  const expire = (toastElement) => {
    if (!toastElement.isConnected) return;
    if (scrollY < headerGrowth() || toastElement.matches(":hover, :focus-within")) setTimeout(expire, 1000, toastElement);
    else changeToasts(() => toastElement.remove(), () => 0);
  };

  // A new toast replaces those with the same text, and the plain ones that the user had time to read.
  const isReplacedBy = (old, text) =>
    old.firstElementChild.textContent === text ||
    (old.children.length === 2 && !old.matches(".bad") && Date.now() - old.dataset.shownAt > MIN_TOAST_MS);

  const toast = (text, { bad = false, action = "", href = "" } = {}) => {
    if (!region || !text) return;
    const toastElement = document.createElement("div");
    toastElement.className = bad ? "toast bad" : "toast";
    const label = document.createElement("span");
    label.textContent = text;
    toastElement.append(label);
    if (href) {
      const link = Object.assign(document.createElement("a"), { className: "button", href, textContent: action });
      toastElement.append(link);
    }
    const closeButton = Object.assign(document.createElement("button"), { className: "button", type: "button", textContent: "Close" });
    closeButton.addEventListener("click", () => toastElement.remove());
    toastElement.append(closeButton);
    toastElement.dataset.shownAt = Date.now();
    changeToasts(() => {
      for (const old of [...region.children]) if (isReplacedBy(old, text)) old.remove();
      region.append(toastElement);
      while (region.children.length > 3) region.firstElementChild.remove();
    }, (grown) => Math.max(grown, 0));
    if (!bad) setTimeout(expire, TOAST_MS, toastElement);
  };
  threefold.toast = toast;

  // Show a message after the next page has loaded.
  threefold.toastOnNextPage = (text) => sessionStorage.setItem("threefold-toast", text);
  addEventListener("DOMContentLoaded", () => {
    const text = sessionStorage.getItem("threefold-toast");
    sessionStorage.removeItem("threefold-toast");
    if (text) toast(text);
  });

  threefold.problemText = (problem, status) => {
    const waiting = (problem?.status === 503 || /in progress/.test(problem?.detail)) && threefold.waiting?.reason();
    if (waiting) return `${waiting} The change is not confirmed yet.`;
    const { detail, hint } = threefold.problemForReader(problem, status);
    return detail ? detail[0].toUpperCase() + detail.slice(1) + (hint ? `: ${hint}` : "") + "." : `The server answered ${status}.`;
  };

  document.addEventListener("click", (event) => {
    const opener = event.target.closest?.("[data-dialog]");
    if (opener) document.getElementById(opener.dataset.dialog)?.showModal();
    if (event.target.closest?.("[data-close]")) event.target.closest("dialog")?.close();
    if (event.target instanceof HTMLDialogElement) event.target.close(); // the backdrop
    if (event.target.closest?.("[data-signout]")) signOut();
  });

  const signOut = async () => {
    threefold.isSigningOut = true; // sse.js must not leave the page before the drafts are removed
    try {
      await threefold.device.post("/connect/signout");
    } catch (error) {
      threefold.isSigningOut = error.status === 401;
      if (error.status !== 401) return toast("Sign-out failed: there is no connection. Try again, or close the browser.", { bad: true });
    }
    await threefold.drafts?.clear();
    await threefold.store.remove("notes", "user");
    location.assign("/signin");
  };

  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest?.("input, textarea, select, dialog, [contenteditable]")) return;
    const hotkeyTarget = [...document.querySelectorAll("[data-hotkey]")].find((element) => element.dataset.hotkey === event.key);
    if (!hotkeyTarget) return;
    event.preventDefault();
    if (hotkeyTarget.matches("input, textarea, select")) hotkeyTarget.focus();
    else hotkeyTarget.click();
  });

  // Each change has an Idempotency-Key that stays the same until the server has responded, so that a retry is safe.
  const idempotencyKeys = new WeakMap();
  document.addEventListener("htmx:configRequest", (event) => {
    const { elt, verb, headers } = event.detail;
    if (verb === "get") return;
    if (!idempotencyKeys.has(elt)) idempotencyKeys.set(elt, crypto.randomUUID());
    headers["Idempotency-Key"] = idempotencyKeys.get(elt);
  });
  document.addEventListener("htmx:afterRequest", (event) => {
    const { elt, xhr } = event.detail;
    const inProgress = xhr.status === 409 && xhr.getResponseHeader("Retry-After"); // an earlier attempt waits for its commit
    if (xhr.status && xhr.status < 500 && !inProgress) idempotencyKeys.delete(elt);
  });

  // A double tap makes one change. A button is ignored while its change is under way, and for a moment after its
  // success, unless something is typed meanwhile. That lasts longer if the answer leads to another page.
  const SECOND_TAP_MS = 500;
  const LEAVING_MS = 10000;
  const sending = new WeakSet();
  const ignoredUntil = new Map();
  threefold.ignoreSecondTap = (control, isLeaving) => ignoredUntil.set(control, performance.now() + (isLeaving ? LEAVING_MS : SECOND_TAP_MS));
  const controlOf = ({ type, submitter, target }) => (type === "submit" ? (submitter ?? target) : target.closest?.("button, a"));
  const stopSecondTap = (event) => {
    const control = controlOf(event);
    if (!sending.has(control) && !(performance.now() < ignoredUntil.get(control))) return;
    event.preventDefault();
    event.stopImmediatePropagation();
  };
  for (const type of ["click", "submit"]) addEventListener(type, stopSecondTap, true);
  for (const type of ["input", "pageshow"]) addEventListener(type, () => ignoredUntil.clear(), true);
  document.addEventListener("htmx:beforeSend", ({ detail: { xhr, requestConfig } }) => {
    const event = requestConfig.triggeringEvent;
    const control = requestConfig.verb !== "get" && ["click", "submit"].includes(event?.type) && controlOf(event);
    if (!control) return;
    sending.add(control);
    xhr.addEventListener("loadend", () => {
      sending.delete(control);
      if (xhr.status >= 200 && xhr.status < 300) threefold.ignoreSecondTap(control, /^hx-(redirect|refresh):/m.test(xhr.getAllResponseHeaders()));
    });
  });

  // An error response is shown as a message and never swapped into the page. For a form in a dialog, the message appears
  // in the form, because the dialog would cover a toast.
  document.addEventListener("htmx:beforeOnLoad", (event) => {
    const { xhr, elt } = event.detail;
    const isProblem = (xhr.getResponseHeader("Content-Type") || "").startsWith("application/problem+json");
    if (!isProblem && (xhr.status < 400 || xhr.status === 422)) return;
    if (xhr.getResponseHeader("HX-Redirect")) return; // signed out: htmx goes there
    event.preventDefault();
    let problem = null;
    try {
      problem = JSON.parse(xhr.responseText);
    } catch {
      // not problem+json: show only the status
    }
    const form = elt.closest?.("dialog form");
    if (form) showFormError(form, problem, xhr.status);
    else toast(threefold.problemText(problem, xhr.status), { bad: true });
  });
  const showFormError = (form, problem, status) => {
    let note = form.querySelector("[data-form-note]");
    if (!note) {
      note = Object.assign(document.createElement("div"), { className: "alert tone-red" });
      note.dataset.formNote = "";
      note.setAttribute("role", "alert");
      form.prepend(note);
    }
    note.hidden = false;
    note.textContent = threefold.problemText(problem, status);
    for (const fieldError of form.querySelectorAll("[data-error]")) fieldError.textContent = problem?.fields?.[fieldError.dataset.error] || "";
    form.querySelector("[data-error]:not(:empty)")?.closest(".field")?.querySelector("input:not([type=hidden]), select, textarea")?.focus();
  };
  // A change without a response may have been saved.
  for (const eventName of ["htmx:sendError", "htmx:timeout"])
    document.addEventListener(eventName, ({ detail }) => {
      const { verb, triggeringEvent } = detail.requestConfig;
      if (triggeringEvent?.type === "live") return; // sse.js repeats its own request
      if (verb === "get") return toast("No connection. Please try again.", { bad: true });
      const reason = threefold.waiting?.reason() || "No connection.";
      toast(`${reason} The change is not confirmed. Please try again: it is not saved twice.`, { bad: true });
    });
  // An error stays until it is closed, but not its claim that nothing can be saved. The banner still has that text.
  document.addEventListener("threefold:site", () => {
    const reason = threefold.waiting?.reason();
    if (!reason) return;
    for (const label of document.querySelectorAll(".toast > span")) label.textContent = label.textContent.replace(`${reason} `, "");
  });
  document.addEventListener("htmx:beforeSwap", (event) => {
    const message = event.detail.xhr.getResponseHeader("Threefold-Message");
    if (message) toast(decodeURIComponent(message));
  });

  // The menu can be longer than the screen, above all while More is open.
  const showCurrentMenuEntry = () => {
    const side = document.getElementById("side");
    const entry = side?.querySelector(".nav > [aria-current]");
    if (entry && entry.getBoundingClientRect().bottom > innerHeight - entry.offsetHeight) side.scrollTop = side.scrollHeight;
  };
  document.getElementById("side-more")?.addEventListener("toggle", ({ target: more }) => {
    if (more.open) more.closest(".side").scrollTop = more.offsetTop;
  });

  const updateOfflineBanner = () => {
    const banner = document.getElementById("offline-banner");
    if (banner) banner.hidden = navigator.onLine;
  };
  addEventListener("online", updateOfflineBanner);
  addEventListener("offline", updateOfflineBanner);
  addEventListener("DOMContentLoaded", () => {
    updateOfflineBanner();
    showCurrentMenuEntry();
    const user = document.body.dataset.user;
    if (user) threefold.store.put("notes", user, "user");
    const frame = document.querySelector(".frame");
    if (frame) threefold.store.put("notes", frame.matches(".frame-staff"), "employee"); // sw.js chooses the offline page by it
    navigator.serviceWorker?.register("/sw.js").catch(() => {}); // a later visit tries again
    navigator.serviceWorker?.ready.then((registration) => registration.update().catch(() => {}));
  });
})();

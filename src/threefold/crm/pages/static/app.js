// Shared by all pages with navigation: toasts, dialogs, keyboard shortcuts, idempotency keys for htmx requests, signing
// out, and the offline banner.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  sessionStorage.removeItem("threefold-shell"); // this page has loaded, so shell.js counts its reloads from zero

  const toast = (text, { bad = false, action = "", href = "" } = {}) => {
    const region = document.getElementById("toasts");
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
    region.append(toastElement);
    while (region.children.length > 3) region.firstElementChild.remove();
    if (!bad) setTimeout(() => toastElement.remove(), 7000);
  };
  threefold.toast = toast;

  // Show a message after the next page has loaded.
  threefold.toastOnNextPage = (text) => sessionStorage.setItem("threefold-toast", text);
  addEventListener("DOMContentLoaded", () => {
    const text = sessionStorage.getItem("threefold-toast");
    sessionStorage.removeItem("threefold-toast");
    if (text) toast(text);
  });

  threefold.problemText = (problem, status) =>
    problem?.detail
      ? problem.detail[0].toUpperCase() + problem.detail.slice(1) + (problem.hint ? `: ${problem.hint}` : "") + "."
      : `The server answered ${status}.`;

  document.addEventListener("click", (event) => {
    const opener = event.target.closest?.("[data-dialog]");
    if (opener) document.getElementById(opener.dataset.dialog)?.showModal();
    if (event.target.closest?.("[data-close]")) event.target.closest("dialog")?.close();
    if (event.target instanceof HTMLDialogElement) event.target.close(); // the backdrop
    if (event.target.closest?.("[data-signout]")) signOut();
  });

  const signOut = async () => {
    try {
      await threefold.device.post("/connect/signout");
    } catch (error) {
      if (error.status !== 401) return toast("Sign-out failed: there is no connection. Try again, or close the browser.", { bad: true });
    }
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
    if (xhr.status && xhr.status < 500) idempotencyKeys.delete(elt);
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
  for (const eventName of ["htmx:sendError", "htmx:timeout"])
    document.addEventListener(eventName, () => toast("No connection. Nothing was changed. Please try again.", { bad: true }));
  document.addEventListener("htmx:beforeSwap", (event) => {
    const message = event.detail.xhr.getResponseHeader("Threefold-Message");
    if (message) toast(decodeURIComponent(message));
  });

  const updateOfflineBanner = () => {
    const banner = document.getElementById("offline-banner");
    if (banner) banner.hidden = navigator.onLine;
  };
  addEventListener("online", updateOfflineBanner);
  addEventListener("offline", updateOfflineBanner);
  addEventListener("DOMContentLoaded", () => {
    updateOfflineBanner();
    const user = document.body.dataset.user;
    if (user) threefold.store.put("notes", user, "user");
    navigator.serviceWorker?.register("/sw.js").catch(() => {}); // a later visit tries again
    navigator.serviceWorker?.ready.then((registration) => registration.update().catch(() => {}));
  });
})();

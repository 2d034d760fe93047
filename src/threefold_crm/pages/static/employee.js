// Shared by the employees' pages: undo in toasts, row selection, dependent form parts, and regions that update after a
// change.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});

  // Scroll the tabs so that the current one is visible.
  const scrollToCurrentTab = () => {
    for (const tab of document.querySelectorAll(".tabs [aria-current]")) {
      const strip = tab.parentElement;
      const offset = tab.getBoundingClientRect().left - strip.getBoundingClientRect().left;
      strip.scrollLeft += offset - (strip.clientWidth - tab.offsetWidth) / 2;
    }
  };
  scrollToCurrentTab();

  const refreshLiveRegions = () => {
    for (const region of document.querySelectorAll("[data-live]")) self.htmx?.trigger(region, "live");
  };

  // Send an undo, and return its message; null if it failed. A button keeps its Idempotency-Key, so a retry undoes once.
  const sendUndo = async (button, url) => {
    button.dataset.key ||= crypto.randomUUID();
    button.disabled = true;
    const response = await threefold.device
      .fetch(url, { method: "POST", headers: { "Idempotency-Key": button.dataset.key, Accept: "application/json" } })
      .catch(() => null);
    const body = await response?.json().catch(() => null);
    if (response?.ok) return body?.message || "Undone.";
    button.disabled = false;
    threefold.toast(body ? threefold.problemText(body, response.status) : "No connection. The change was not undone. Please try again.", { bad: true });
    return null;
  };

  // The Undo buttons of bulk changes. In a record's history only the live regions reload, so typed text stays.
  document.addEventListener("click", async ({ target }) => {
    const button = target.closest?.("[data-undo]");
    if (!button) return;
    const isLive = Boolean(button.closest("[data-live]"));
    const message = await sendUndo(button, button.dataset.undo);
    if (!message) return;
    if (isLive) {
      threefold.toast(message);
      refreshLiveRegions();
    } else {
      threefold.toastOnNextPage(message);
      location.reload();
    }
  });

  // Add an Undo button to the last toast.
  const offerUndo = (url) => {
    const toast = document.getElementById("toasts")?.lastElementChild;
    if (!toast) return;
    const button = Object.assign(document.createElement("button"), { className: "button", type: "button", textContent: "Undo" });
    button.addEventListener("click", async () => {
      const message = await sendUndo(button, url);
      if (!message) return;
      toast.remove();
      threefold.toast(message);
      refreshLiveRegions();
    });
    toast.insertBefore(button, toast.lastElementChild);
  };
  document.addEventListener("htmx:beforeSwap", (event) => {
    const undoUrl = event.detail.xhr.getResponseHeader("Threefold-Undo");
    if (undoUrl) setTimeout(() => offerUndo(undoUrl)); // after app.js has made the toast
  });

  // If another page opens after a change, show the message of the response there.
  document.addEventListener("htmx:beforeOnLoad", (event) => {
    const { xhr } = event.detail;
    if (!xhr.getResponseHeader("HX-Redirect")) return;
    try {
      const body = JSON.parse(xhr.responseText);
      if (body.message) threefold.toastOnNextPage(body.message);
      if (body.undo) sessionStorage.setItem("threefold-undo", body.undo);
    } catch {
      // a redirect without a message
    }
  });

  // Update the other parts of the page after a change, even without the live stream.
  document.addEventListener("threefold:changed", refreshLiveRegions);
  document.addEventListener("threefold:done", refreshLiveRegions); // sent by outbox-forms.js

  // Offer undo on the page that opened after the change.
  addEventListener("DOMContentLoaded", () => {
    const undoUrl = sessionStorage.getItem("threefold-undo");
    sessionStorage.removeItem("threefold-undo");
    if (undoUrl) setTimeout(() => offerUndo(undoUrl));
  });

  // After a swap, focus the element that the server has marked with data-focus.
  document.addEventListener("htmx:afterSettle", () => {
    const focusTarget = document.querySelector("[data-focus]");
    if (!focusTarget) return;
    focusTarget.removeAttribute("data-focus");
    focusTarget.focus();
  });

  // The server answers the deletion of an active customer with a dialog.
  document.addEventListener("htmx:afterSettle", () => {
    const dialog = document.querySelector("#delete-question:not([data-opened])");
    if (!dialog) return;
    dialog.dataset.opened = "";
    dialog.addEventListener("close", () => dialog.remove());
    dialog.addEventListener("htmx:afterRequest", ({ detail }) => detail.successful && dialog.close());
    dialog.showModal();
  });

  // Do not update a list while rows are selected in it.
  document.addEventListener("htmx:beforeRequest", (event) => {
    const { target, requestConfig } = event.detail;
    if (requestConfig.verb === "get" && target?.matches?.("[data-picking]") && target.querySelector("[data-pick]:checked")) event.preventDefault();
  });

  // Close a menu after a click on one of its entries.
  document.addEventListener("click", ({ target }) => {
    const menu = target.closest?.(".menu a, .menu button")?.closest("[popover]");
    if (menu?.matches(":popover-open")) menu.hidePopover();
  });

  // "Select all", and elements that are visible only while rows are selected.
  const countSelected = (form) => form.querySelectorAll("[data-pick]:checked").length;
  const updateSelection = (form) => {
    const count = countSelected(form);
    for (const bar of form.querySelectorAll("[data-when-picked]")) bar.hidden = count === 0;
    for (const label of form.querySelectorAll("[data-picked]")) label.textContent = `${count} selected`;
    const selectAll = form.querySelector("[data-pick-all]");
    if (selectAll) {
      selectAll.checked = count > 0 && count === form.querySelectorAll("[data-pick]").length;
      selectAll.indeterminate = count > 0 && !selectAll.checked;
    }
  };
  document.addEventListener("change", ({ target }) => {
    const form = target.closest?.("form[data-picking]");
    if (!form || !target.matches("[data-pick], [data-pick-all]")) return;
    if (target.matches("[data-pick-all]")) for (const checkbox of form.querySelectorAll("[data-pick]")) checkbox.checked = target.checked;
    updateSelection(form);
  });

  // Show one of several form parts, depending on a select. data-switch on the select and data-case on the parts match.
  const updateDependentParts = (select) => {
    for (const part of select.closest("form, dialog, body").querySelectorAll(`[data-case="${select.dataset.switch}"]`)) {
      const visible = part.dataset.for.split(" ").includes(select.value);
      part.hidden = !visible;
      for (const input of part.querySelectorAll("input, select, textarea")) input.disabled = !visible;
    }
  };
  const updateAllDependentParts = (root = document) => {
    for (const select of root.querySelectorAll("[data-switch]")) updateDependentParts(select);
  };
  document.addEventListener("change", ({ target }) =>
    target.matches?.("[data-switch]") && updateDependentParts(target));
  addEventListener("DOMContentLoaded", () => updateAllDependentParts());
  document.addEventListener("htmx:afterSettle", () => updateAllDependentParts());
  document.addEventListener("click", ({ target }) => {
    if (target.closest?.("[data-unpick]")) {
      const form = target.closest("form[data-picking]");
      for (const checkbox of form.querySelectorAll("[data-pick]")) checkbox.checked = false;
      updateSelection(form);
    }
  });
})();

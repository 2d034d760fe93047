// Helpers for pages that use /connect: requests, error messages, list items, confirmation dialogs and copy buttons.
(() => {
  "use strict";
  const { device } = self.threefold;
  const element = (tag, className = "", text = "") => Object.assign(document.createElement(tag), { className, textContent: text });
  const badge = (text, tone) => element("span", `badge tone-${tone}`, text);

  const time = (timestamp, format = "ago") => {
    const node = element("time");
    node.dateTime = timestamp;
    node.dataset.when = format;
    return node;
  };
  const refreshTimes = () => document.dispatchEvent(new Event("threefold:shown")); // times.js formats the new times

  const get = async (url) => {
    const response = await device.fetch(url, { headers: { Accept: "application/json" } });
    const body = await response.json().catch(() => ({}));
    if (!response.ok) throw Object.assign(new Error(), { problem: body, status: response.status });
    return body;
  };

  const errorMessage = (error) => (error.status ? self.threefold.problemText(error.problem, error.status) : "No connection. Please try again.");
  const runAction = async (action, control = null) => {
    if (control) control.disabled = true;
    try {
      return await action();
    } catch (error) {
      self.threefold.toast(errorMessage(error), { bad: true });
    } finally {
      if (control) control.disabled = false;
    }
  };

  const button = (text, description, action) => {
    const node = element("button", "button small", text);
    node.type = "button";
    node.append(element("span", "hear", `: ${description}`));
    node.addEventListener("click", () => runAction(action, node));
    return node;
  };
  const listItem = (title, detail, badges = [], actions = []) => {
    const item = element("li");
    const content = element("div", "grow bin-words");
    const header = element("div", "row");
    header.append(element("span", "strong", title), ...badges);
    const detailLine = element("span", "muted small");
    detailLine.append(...detail);
    content.append(header, detailLine);
    item.append(content, ...actions);
    return item;
  };
  // Fill a list. If loading fails, show the error in the list with a button to try again.
  const fillList = async (list, loadItems, emptyText) => {
    try {
      const items = await loadItems();
      list.replaceChildren(...(items.length ? items : [element("li", "muted", emptyText)]));
      refreshTimes();
    } catch (error) {
      const item = element("li", "form-error", errorMessage(error));
      const retryButton = element("button", "button small push", "Try again");
      retryButton.type = "button";
      retryButton.addEventListener("click", () => fillList(list, loadItems, emptyText));
      item.append(retryButton);
      list.replaceChildren(item);
    }
  };

  // Ask for confirmation before an action that cannot be undone. Resolves to true if the user confirms.
  const confirmAction = (text) =>
    new Promise((resolve) => {
      const dialog = document.getElementById("sure");
      const confirmButton = dialog.querySelector("[data-sure]");
      dialog.querySelector("[data-sure-text]").textContent = text;
      let accepted = false;
      const accept = () => {
        accepted = true;
        dialog.close();
      };
      confirmButton.addEventListener("click", accept);
      dialog.addEventListener("close", () => {
        confirmButton.removeEventListener("click", accept);
        resolve(accepted);
      }, { once: true });
      dialog.showModal();
    });

  // data-copy-of="id" copies the value of an input or the text of another element. The button itself shows the result, so
  // that users and screen readers notice it in a dialog as well.
  document.addEventListener("click", async ({ target }) => {
    const copyButton = target.closest?.("[data-copy-of]");
    const source = copyButton && document.getElementById(copyButton.dataset.copyOf);
    if (!source) return;
    const originalLabel = (copyButton.dataset.before ||= copyButton.textContent.trim());
    try {
      await navigator.clipboard.writeText(source.value ?? source.textContent);
      copyButton.lastChild.textContent = "Copied";
    } catch {
      if (source.select) source.select();
      else getSelection().selectAllChildren(source);
      copyButton.lastChild.textContent = "Selected: press Ctrl+C to copy";
    }
    setTimeout(() => (copyButton.lastChild.textContent = originalLabel), 4000);
  });

  self.threefold.edge = {
    element, badge, time, refreshTimes, get, errorMessage, runAction, button, listItem, fillList, confirmAction,
  };
})();

// The record picker: a combobox (WAI-ARIA) that loads matching records while the user types.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const getElements = (picker) => ({
    input: picker.querySelector("[role=combobox]"),
    list: picker.querySelector("[role=listbox]"),
    id: picker.querySelector("input[type=hidden]"),
  });
  const debounceTimers = new WeakMap();

  const close = (picker) => {
    const { input, list } = getElements(picker);
    list.hidden = true;
    input.setAttribute("aria-expanded", "false");
    input.removeAttribute("aria-activedescendant");
  };

  const highlight = (picker, option) => {
    const { input, list } = getElements(picker);
    for (const item of list.querySelectorAll("[role=option]")) item.setAttribute("aria-selected", String(item === option));
    if (option) {
      input.setAttribute("aria-activedescendant", option.id);
      option.scrollIntoView({ block: "nearest" });
    } else input.removeAttribute("aria-activedescendant");
  };

  const showError = (picker, text) => {
    const { input } = getElements(picker);
    picker.querySelector("[data-error]").textContent = text;
    if (text) input.setAttribute("aria-invalid", "true");
    else input.removeAttribute("aria-invalid");
  };

  const selectOption = (picker, option) => {
    const { input, id } = getElements(picker);
    id.value = option?.dataset.id ?? "";
    input.value = option?.dataset.title ?? "";
    showError(picker, "");
    id.dispatchEvent(new Event("change", { bubbles: true }));
    close(picker);
  };

  const loadOptions = async (picker) => {
    const { input, list, id } = getElements(picker);
    const typed = input.value;
    const text = id.value ? "" : typed;
    const response = await threefold.device.fetch(`${picker.dataset.picker}?q=${encodeURIComponent(text)}`).catch(() => null);
    const options = response?.ok ? await response.text() : null;
    if (options === null || document.activeElement !== input || input.value !== typed) return;
    list.innerHTML = options; // rendered and escaped by this server
    for (const option of list.querySelectorAll("[role=option]")) option.id = `${list.id}-${option.dataset.id}`;
    list.hidden = false;
    input.setAttribute("aria-expanded", "true");
  };

  document.addEventListener("input", ({ target }) => {
    const picker = target.matches?.("[role=combobox]") && target.closest("[data-picker]");
    if (!picker) return;
    getElements(picker).id.value = ""; // the text no longer names the chosen record
    showError(picker, "");
    close(picker); // Enter must not choose an option of the previous text
    clearTimeout(debounceTimers.get(picker));
    debounceTimers.set(picker, setTimeout(() => loadOptions(picker), 180));
  });
  document.addEventListener("focusin", ({ target }) => {
    const picker = target.matches?.("[role=combobox]") && target.closest("[data-picker]");
    if (!picker) return;
    target.select();
    loadOptions(picker);
  });
  document.addEventListener("focusout", ({ target }) => {
    const picker = target.matches?.("[role=combobox]") && target.closest("[data-picker]");
    if (!picker) return;
    close(picker);
  });
  // A typed name stays in the field. The form is not sent until a record is chosen or the name is removed.
  document.addEventListener("submit", (event) => {
    const open = [...event.target.querySelectorAll("[data-picker]")].filter((picker) => {
      const { input, id } = getElements(picker);
      const isOpen = !id.value && !input.disabled && (input.value.trim() || "required" in picker.dataset);
      if (isOpen) showError(picker, `${picker.dataset.choose}${input.value.trim() ? " from the list" : ""}.`);
      return isOpen;
    });
    if (!open.length || event.target.matches("[data-outbox]")) return; // the server names all invalid fields at once
    event.preventDefault();
    event.stopPropagation();
    getElements(open[0]).input.focus();
  }, true);
  document.addEventListener("keydown", (event) => {
    const picker = event.target.matches?.("[role=combobox]") && event.target.closest("[data-picker]");
    if (!picker) return;
    const { list } = getElements(picker);
    const options = [...list.querySelectorAll("[role=option]")];
    const index = options.findIndex((option) => option.getAttribute("aria-selected") === "true");
    if (event.key === "ArrowDown" || event.key === "ArrowUp") {
      if (list.hidden) loadOptions(picker);
      else highlight(picker, options[(index + (event.key === "ArrowDown" ? 1 : -1) + options.length) % options.length]);
    } else if (event.key === "Enter" && !list.hidden) {
      if (options.length) selectOption(picker, options[Math.max(index, 0)]);
    } else if (event.key === "Escape" && !list.hidden) {
      close(picker);
    } else return;
    event.preventDefault();
    event.stopPropagation();
  });
  document.addEventListener("pointerdown", (event) => {
    const option = event.target.closest?.("[data-picker] [role=option]");
    if (!option) return;
    event.preventDefault(); // keep the focus in the field
    selectOption(option.closest("[data-picker]"), option);
  });
})();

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

  const selectOption = (picker, option) => {
    const { input, id } = getElements(picker);
    id.value = option?.dataset.id ?? "";
    input.value = option?.dataset.title ?? "";
    input.dataset.title = input.value;
    id.dispatchEvent(new Event("change", { bubbles: true }));
    close(picker);
  };

  const loadOptions = async (picker) => {
    const { input, list } = getElements(picker);
    const text = input.value === (input.dataset.title ?? input.defaultValue) ? "" : input.value;
    const response = await threefold.device.fetch(`${picker.dataset.picker}?q=${encodeURIComponent(text)}`).catch(() => null);
    if (!response?.ok || document.activeElement !== input) return;
    list.innerHTML = await response.text(); // rendered and escaped by this server
    for (const option of list.querySelectorAll("[role=option]")) option.id = `${list.id}-${option.dataset.id}`;
    list.hidden = false;
    input.setAttribute("aria-expanded", "true");
  };

  document.addEventListener("input", ({ target }) => {
    const picker = target.matches?.("[role=combobox]") && target.closest("[data-picker]");
    if (!picker) return;
    if (!target.value) selectOption(picker, null);
    clearTimeout(debounceTimers.get(picker));
    debounceTimers.set(picker, setTimeout(() => loadOptions(picker), 180));
  });
  document.addEventListener("focusin", ({ target }) => {
    const picker = target.matches?.("[role=combobox]") && target.closest("[data-picker]");
    if (!picker) return;
    target.dataset.title ??= target.defaultValue;
    target.select();
    loadOptions(picker);
  });
  document.addEventListener("focusout", ({ target }) => {
    const picker = target.matches?.("[role=combobox]") && target.closest("[data-picker]");
    if (!picker) return;
    target.value = target.dataset.title ?? ""; // typed text without a selected record is discarded
    close(picker);
  });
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

// Keyboard shortcuts for rows: j and k move down and up, Enter opens the focused row, t assigns a case to the user, x
// selects a row.
(() => {
  "use strict";
  const allowsShortcut = (event) =>
    !(event.ctrlKey || event.metaKey || event.altKey || event.target.closest?.("input:not([type=checkbox]), textarea, select, dialog, [contenteditable]"));
  const rowLinks = () => [...document.querySelectorAll("[data-rows] a.over")];

  document.addEventListener("keydown", (event) => {
    if (!allowsShortcut(event) || !["j", "k", "t", "x"].includes(event.key)) return;
    const links = rowLinks();
    const row = document.activeElement?.closest?.("[data-rows] > *");
    const index = row ? links.findIndex((link) => row.contains(link)) : -1;
    if (event.key === "j" || event.key === "k") {
      const next = links[event.key === "j" ? Math.min(index + 1, links.length - 1) : Math.max(index - 1, 0)];
      if (!next) return;
      next.focus();
      next.scrollIntoView({ block: "nearest" });
    } else {
      const button = row?.querySelector(event.key === "t" ? "[data-take]" : "[data-pick]");
      if (!button) return;
      button.click();
    }
    event.preventDefault();
  });
})();

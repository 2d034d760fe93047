// Applies the user's theme before the first paint. The default is the system's theme.
(() => {
  "use strict";
  const STORAGE_KEY = "threefold-theme";
  const LABELS = { "": "Theme: system", light: "Theme: light", dark: "Theme: dark" };
  const storedTheme = () => {
    try {
      return localStorage.getItem(STORAGE_KEY) || "";
    } catch {
      return ""; // no access to the storage: use the system's theme
    }
  };
  const applyTheme = () => {
    const theme = storedTheme();
    if (theme) document.documentElement.dataset.theme = theme;
    else delete document.documentElement.dataset.theme;
    for (const label of document.querySelectorAll("[data-theme-word]")) label.textContent = LABELS[theme];
  };
  applyTheme();
  document.addEventListener("DOMContentLoaded", applyTheme);
  document.addEventListener("click", (event) => {
    if (!event.target.closest?.("[data-theme-switch]")) return;
    const names = Object.keys(LABELS);
    try {
      localStorage.setItem(STORAGE_KEY, names[(names.indexOf(storedTheme()) + 1) % names.length]);
    } catch {
      return;
    }
    applyTheme();
  });
  addEventListener("storage", (event) => event.key === STORAGE_KEY && applyTheme());
})();

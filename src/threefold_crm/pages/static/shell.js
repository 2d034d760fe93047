// The shell page, which the server sends for a navigation without a proof. It starts the service worker and reloads; the
// worker then signs the requests.
(() => {
  "use strict";
  const RELOAD_COUNT_KEY = "threefold-shell";
  const MAX_RELOADS = 3;

  const showError = (text) => {
    sessionStorage.removeItem(RELOAD_COUNT_KEY);
    document.getElementById("shell-wait").hidden = true;
    document.getElementById("shell-trouble").hidden = false;
    document.getElementById("shell-why").textContent = text;
  };

  const waitForController = () =>
    new Promise((resolve, reject) => {
      if (navigator.serviceWorker.controller) return resolve();
      navigator.serviceWorker.addEventListener("controllerchange", resolve, { once: true });
      // Shift+Reload bypasses an active worker. It controls the next load again.
      navigator.serviceWorker.ready.then(() => setTimeout(resolve, 1500));
      setTimeout(() => reject(new Error("the service worker did not start in time")), 15000);
    });

  const start = async () => {
    if (!self.isSecureContext || !navigator.serviceWorker || !self.indexedDB) return showError("This browser does not support service workers, or cannot store a key for this page.");
    if (!(await self.threefold.device.key())) return location.replace(`/signin?to=${encodeURIComponent(location.pathname + location.search)}`);
    const count = Number(sessionStorage.getItem(RELOAD_COUNT_KEY)) + 1;
    if (count > MAX_RELOADS) return showError("The service worker is running, but the server does not receive its signatures.");
    sessionStorage.setItem(RELOAD_COUNT_KEY, count);
    await navigator.serviceWorker.register("/sw.js");
    await waitForController();
    location.reload();
  };

  document.getElementById("shell-again").addEventListener("click", () => location.reload());
  start().catch((error) => showError(error.message));
})();

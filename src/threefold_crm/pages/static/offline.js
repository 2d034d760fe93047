// The offline page checks the connection at increasing intervals. When it is back, the page reloads, unless the user is
// writing. If the server answers but cannot serve the page, the page says so instead of "offline".
(() => {
  "use strict";
  const returnUrl = location.pathname !== "/offline" ? location.href : "/";
  document.querySelector("#back-state a").href = returnUrl;
  let retryDelayMs = 2000;

  const hasUnsentInput = () => document.querySelector(".attach-list li") || [...document.querySelectorAll("form[data-outbox] input, form[data-outbox] textarea")].some((input) => !["hidden", "radio"].includes(input.type) && input.value.trim() !== "");

  const checkConnection = async () => {
    let reachable = false;
    try {
      const response = await fetch("/connect/me", { cache: "no-store" });
      reachable = response.status < 500;
    } catch {
      reachable = false;
    }
    if (!reachable) {
      retryDelayMs = Math.min(retryDelayMs * 1.5, 30000);
      return setTimeout(checkConnection, retryDelayMs);
    }
    document.getElementById("away-state").hidden = true;
    document.getElementById("back-state").hidden = false;
    await self.threefold.outbox.send({ force: true });
    self.threefold.outbox.notifyChanged();
    if (!hasUnsentInput()) location.replace(returnUrl);
  };

  self.threefold.outage.fetchCause().then((cause) => {
    if (!cause) return;
    document.querySelector("#away-state h1").textContent = "The system is not available";
    document.getElementById("away-cause").textContent = cause;
    document.title = document.title.replace("Offline", "Not available");
  });

  addEventListener("online", () => {
    retryDelayMs = 2000;
    checkConnection();
  });
  setTimeout(checkConnection, retryDelayMs);
})();

// The offline page checks the connection at increasing intervals. When it is back, the page reloads, unless the user is
// writing. Until then it says what is known: the service is interrupted, the device has no network, or either.
(() => {
  "use strict";
  const returnUrl = location.pathname !== "/offline" ? location.href : "/";
  document.querySelector("#back-state a").href = returnUrl;
  document.getElementById("away-company").textContent ||= location.hostname;
  const TIMEOUT_MS = 10000;
  let retryDelayMs = 2000;
  let timer = null;

  const hasUnsentInput = () => document.querySelector(".attach-list li") || [...document.querySelectorAll("form[data-outbox] input, form[data-outbox] textarea")].some((input) => !["hidden", "radio", "checkbox"].includes(input.type) && input.value.trim() !== "");

  const show = (state) => {
    for (const part of document.querySelectorAll("[data-away]")) part.hidden = part.dataset.away !== state;
  };
  // Without an answer, a lost site looks like a network that has no way to the internet.
  const showNoAnswer = () => show(navigator.onLine ? "silent" : "device");

  const showCause = async () => {
    const cause = await self.threefold.outage.fetchCause();
    if (cause === null) return showNoAnswer();
    if (!cause) return;
    const line = document.getElementById("away-cause");
    if (line.textContent !== cause) line.textContent = cause; // a screen reader repeats a text that is replaced
    show("service");
  };

  const checkConnection = async () => {
    const response = await fetch("/connect/me", { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
    clearTimeout(timer);
    if (!response || response.status >= 500) {
      retryDelayMs = Math.min(retryDelayMs * 1.5, 30000);
      timer = setTimeout(checkConnection, retryDelayMs);
      return showCause();
    }
    document.getElementById("away-state").hidden = true;
    document.getElementById("back-state").hidden = false;
    await self.threefold.outbox.send({ force: true });
    self.threefold.outbox.notifyChanged();
    if (!hasUnsentInput()) location.replace(returnUrl);
  };

  showNoAnswer();
  showCause();
  addEventListener("offline", showNoAnswer);
  addEventListener("online", () => {
    showNoAnswer();
    retryDelayMs = 2000;
    checkConnection();
  });
  timer = setTimeout(checkConnection, retryDelayMs);
})();

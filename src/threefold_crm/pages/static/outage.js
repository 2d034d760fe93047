// Shows the notice [data-outage] while the system cannot save, with the cause. data-outage="changes": also in read-only
// mode. Each check makes the server commit, so the page repeats it only during an outage.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const REPEAT_MS = 2000;
  const SLOW_MS = 4000; // the server refuses a sign-in after 3 s
  const TIMEOUT_MS = 8000; // the server answers within 6 s
  const NO_ANSWER = "The system does not answer, or this device has no connection.";
  const notice = document.querySelector("[data-outage]");
  let timer = null;
  let running = null;

  // Resolves to the cause as a sentence; to "" if saving works, and to null if not even a proxy answers.
  const fetchCause = async () => {
    try {
      const response = await fetch("/connect/availability", { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
      if (!response.ok) return response.status >= 500 ? "The system does not answer." : "";
      const { detail, read_only: readOnly } = await response.json();
      if (detail) return `${detail[0].toUpperCase()}${detail.slice(1)}.`;
      return readOnly && notice?.dataset.outage === "changes" ? "An administrator has switched off changes." : "";
    } catch {
      return null;
    }
  };

  const show = (cause) => {
    const ended = !cause && !notice.hidden;
    const line = notice.querySelector("[data-outage-cause]");
    if (line.textContent !== cause) line.textContent = cause; // a screen reader repeats a text that is replaced
    notice.hidden = !cause;
    const over = document.querySelector("[data-outage-over]");
    if (over && (cause || ended)) over.hidden = !ended;
    if (ended) document.dispatchEvent(new Event("threefold:outage-over"));
    clearTimeout(timer);
    if (cause) timer = setTimeout(checkIfVisible, REPEAT_MS);
    return Boolean(cause);
  };

  // Update the notice. Resolves to whether it is shown.
  const check = () => (running ||= fetchCause().then((cause) => show(cause ?? NO_ANSWER)).finally(() => (running = null)));
  const checkIfVisible = () => document.hidden || check();

  // As `check`, and scroll to the notice.
  const reveal = async () => {
    const shown = await check();
    if (shown) notice.scrollIntoView({ block: "center" });
    return shown;
  };

  // Run requests that an outage can delay or refuse. Their error has `outage` set if the notice explains it.
  const during = async (requests) => {
    const slowTimer = setTimeout(reveal, SLOW_MS);
    try {
      return await requests();
    } catch (error) {
      if (error.status >= 500 || error instanceof TypeError) error.outage = await reveal();
      throw error;
    } finally {
      clearTimeout(slowTimer);
    }
  };

  threefold.outage = { fetchCause, check, reveal, during };
  if (!notice) return;
  document.addEventListener("visibilitychange", checkIfVisible);
  check();
})();

// The pages that take back a change: local times with seconds, the time zone for typed times, and a job's progress.
(() => {
  "use strict";
  const POLL_INTERVAL_MS = 700;
  const format = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
  const zone = format.resolvedOptions().timeZone;
  for (const time of document.querySelectorAll("time[data-exact]")) {
    const date = new Date(time.dateTime);
    if (!Number.isNaN(date.getTime())) time.textContent = format.format(date);
  }
  for (const input of document.querySelectorAll("input[name=zone]")) input.value = zone;
  for (const label of document.querySelectorAll("[data-zone]")) label.textContent = zone;

  // The button applies the selection of the preview, so an edited selection needs a new preview.
  document.querySelector("[data-selection]")?.addEventListener("input", () => {
    const apply = document.querySelector("[data-apply]");
    if (!apply) return;
    apply.querySelector("button").disabled = true;
    apply.querySelector("[data-apply-note]").textContent = "The selection has changed. Choose “Preview again”.";
  });

  const panel = document.querySelector("[data-progress]");
  if (!panel) return;
  const step = panel.querySelector("[role=status]");
  const bar = panel.querySelector("progress");
  const showStep = (text) => {
    if (step.textContent !== text) step.textContent = text; // screen readers announce every assignment
  };
  const poll = async () => {
    try {
      const response = await fetch(panel.dataset.progress);
      const progress = response.ok ? await response.json() : null;
      if (progress?.state !== "running") return location.reload();
      showStep(progress.text);
      bar.hidden = !progress.total;
      if (progress.total) bar.value = progress.done / progress.total;
    } catch {
      showStep("No connection. Trying again.");
    }
    setTimeout(poll, POLL_INTERVAL_MS);
  };
  poll();
})();

// The approved scripts of the open incidents, beside an issue and in the form for calls. Without an open incident the
// page requests nothing. data-scripts: the query of the request. data-into: the id of the field that takes a script.
(() => {
  "use strict";
  const region = document.querySelector("[data-scripts]");
  if (!region) return;
  const query = new URLSearchParams(region.dataset.scripts);
  let open = Boolean(document.querySelector("[data-incidents] a"));
  let incidents = null; // as the live stream last sent them
  let requests = 0;
  let shown = "";
  let failed = false;

  const load = async () => {
    const request = (requests += 1);
    let html = "";
    if (open) {
      const response = await self.threefold.device.fetch(`/incidents/scripts?${query}`, { signal: AbortSignal.timeout(8000) }).catch(() => null);
      html = response?.ok && !response.redirected ? await response.text().catch(() => null) : null;
    }
    if (request !== requests) return;
    failed = html === null;
    html = html?.trim() ?? ""; // after a failure the old text goes too: it may have the data of another caller
    if (html !== shown) region.innerHTML = shown = html; // rendered and escaped by this server
  };

  document.addEventListener("threefold:incidents", ({ detail }) => {
    const now = JSON.stringify(detail);
    if (now === incidents && !failed) return;
    [incidents, open] = [now, detail.length > 0];
    load();
  });
  document.addEventListener("threefold:caller", ({ detail }) => {
    const before = String(query);
    for (const [name, value] of Object.entries(detail)) query.set(name, value);
    if (String(query) !== before) load();
  });

  // The script is added to what the user has typed. A gap such as [name] is selected, so that typing fills it.
  region.addEventListener("click", ({ target }) => {
    const text = target.closest("[data-use]")?.closest(".incident-script").querySelector("[data-text]").textContent;
    const field = document.getElementById(region.dataset.into);
    if (!text || !field) return;
    const before = field.value.trim() ? `${field.value.trimEnd()}\n\n` : "";
    field.value = before + text;
    field.dispatchEvent(new Event("input", { bubbles: true }));
    field.focus();
    const gap = /\[[a-z ]+\]/.exec(text);
    if (gap) field.setSelectionRange(before.length + gap.index, before.length + gap.index + gap[0].length);
  });

  query.set("zone", Intl.DateTimeFormat().resolvedOptions().timeZone || "");
  load();
})();

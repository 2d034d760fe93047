// The approved scripts of the open incidents, beside an issue and in the form for calls. Without an open incident the
// page requests nothing. data-scripts: the query of the request. data-into: the id of the field that takes a script.
// It needs gaps.js.
(() => {
  "use strict";
  const region = document.querySelector("[data-scripts]");
  if (!region) return;
  const field = () => document.getElementById(region.dataset.into);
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
    fillNewCaller();
  };

  // The server does not know a new caller, so the name and the company come from the form.
  const fillNewCaller = () => {
    const typed = (name) => field()?.form.querySelector(`#call-new-fields:enabled [name=${name}]`)?.value.trim();
    const values = { "[name]": typed("full_name"), "[company]": typed("company") };
    for (const script of region.querySelectorAll("[data-text]")) {
      script.dataset.text ||= script.textContent;
      script.textContent = script.dataset.text.replace(/\[(name|company)\]/g, (gap) => values[gap] || gap);
    }
  };
  document.addEventListener("input", ({ target }) => target.closest("#call-new-fields") && fillNewCaller());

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
    else fillNewCaller();
  });

  // The script is added to what the user has typed. A gap such as [name] is selected, so that typing fills it.
  region.addEventListener("click", ({ target }) => {
    const text = target.closest("[data-use]")?.closest(".incident-script").querySelector("[data-text]").textContent;
    const input = field();
    if (!text || !input) return;
    input.value = (input.value.trim() ? `${input.value.trimEnd()}\n\n` : "") + text;
    input.dispatchEvent(new Event("input", { bubbles: true }));
    self.threefold.selectGap(input);
  });

  query.set("zone", Intl.DateTimeFormat().resolvedOptions().timeZone || "");
  load();
})();

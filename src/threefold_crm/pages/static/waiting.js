// While commits wait, a form that was sent says so and keeps its content. The request continues, and only its response
// reports "saved". sse.js keeps the reason in the banner current.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const CHECK_MS = 250;
  const SLOW_MS = 2000;

  const reason = () => document.querySelector("[data-waiting]:not([hidden]) [data-waiting-line]")?.textContent ?? "";

  // Watch a request of `form` (null: of a button). `short`: it normally ends within a second, so a delay is shown also
  // without a known reason. Returns the function that ends the watch.
  const watch = (form, { short = false } = {}) => {
    const began = Date.now();
    const note = Object.assign(document.createElement("div"), { className: "alert tone-amber", role: "alert" });
    note.dataset.waitingNote = "";
    const timer = setInterval(() => {
      const why = reason() || (short && Date.now() - began >= SLOW_MS ? "Saving takes longer than usual." : "");
      const text = `${why} This is not saved yet.${form ? " What you entered is kept." : ""}`;
      if (!why || note.textContent === text) return;
      note.textContent = text;
      if (threefold.toast && !form?.checkVisibility?.()) return threefold.toast(text);
      if (note.isConnected) return;
      form?.prepend(note);
      note.scrollIntoView({ block: "center" });
    }, CHECK_MS);
    return () => {
      clearInterval(timer);
      note.remove();
    };
  };

  document.addEventListener("htmx:beforeSend", ({ detail: { elt, xhr, requestConfig } }) => {
    if (requestConfig.verb === "get") return;
    const form = elt.closest("form");
    xhr.addEventListener("loadend", watch(form?.querySelector("textarea, input:not([type=hidden])") ? form : null));
  });

  threefold.waiting = { reason, watch };
})();

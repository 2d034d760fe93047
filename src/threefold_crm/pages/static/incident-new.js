// Keeps the outage notice of the form for a new incident current. A form that moves to the outbox is emptied, so the
// notice shows what was entered: the user can copy it to the plan's own page.
(() => {
  "use strict";
  const { outage } = self.threefold;
  const form = document.querySelector("form[action='/incidents']");
  const RECHECK_MS = 2000;

  const enteredText = () => {
    const { title, scenario, began_at: began, summary } = form.elements;
    return [title.value, scenario.value && scenario.selectedOptions[0].text, began.value, summary.value].filter(Boolean).join("\n");
  };

  const checkWhileSending = async () => {
    if (!(await outage.reveal()) && form.matches("[aria-busy], :has([data-queued]:not([hidden]))")) setTimeout(checkWhileSending, RECHECK_MS);
  };

  form.addEventListener("submit", () => {
    const text = enteredText();
    if (text) {
      document.getElementById("incident-sent-text").value = text;
      document.getElementById("incident-sent").hidden = false;
    }
    checkWhileSending();
  });
  for (const name of ["threefold:site", "threefold:protection"]) document.addEventListener(name, outage.check); // from sse.js
})();

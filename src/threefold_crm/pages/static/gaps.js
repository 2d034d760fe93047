// Warns before a text with gaps is sent. A gap such as [first name] stands for a value that a saved reply or a script
// did not find (readiness/text_gaps.py). data-field: the id of the text area.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const fieldId = document.currentScript.dataset.field;
  const NAMES = "name|first_name|company|product|issue|number|my_name|incident|next_update";
  const INSERTED = String.raw`(?<!\w)\[(${NAMES.replaceAll("_", " ")}|unknown field: [^\]\n]*)\]`;
  const TYPED = String.raw`(?<![\w/$\x7b])\{(${NAMES})\}(?![\w}/])`; // not one in a path or in a template's code
  const gapsIn = (field) => [...field.value.matchAll(new RegExp(`${INSERTED}|${TYPED}`, "g"))];

  // Select the first gap, so that typing fills it.
  threefold.selectGap = (field) => {
    const [gap] = gapsIn(field);
    field.focus();
    if (gap) field.setSelectionRange(gap.index, gap.index + gap[0].length);
  };

  // On the body: after the checks that capture the event, and before outbox-forms.js sends the form.
  document.body.addEventListener("submit", (event) => {
    const field = document.getElementById(fieldId);
    const gaps = event.target === field?.form ? [...new Set(gapsIn(field).map(([gap]) => gap))] : [];
    if (!gaps.length || confirm(`The text still has the ${gaps.length > 1 ? "gaps" : "gap"} ${gaps.join(", ")}. Go on anyway?`)) return;
    event.preventDefault();
    event.stopPropagation();
    threefold.selectGap(field);
  });
})();

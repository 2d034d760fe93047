// The answer form of a case has the focus when the case was opened from a list, so that an employee can type at once.
// Escape leaves the field, and the page's keyboard shortcuts work again.
(() => {
  "use strict";
  const field = document.getElementById("answer-body");
  const cameFromList = /^\/(queue|records\/(queries|requests))$/.test(sessionStorage.getItem("threefold-previous-page"));
  const hasKeyboard = !matchMedia("(pointer: coarse)").matches; // the keyboard of a phone would cover the conversation
  if (cameFromList && hasKeyboard && document.activeElement === document.body) field.focus({ preventScroll: true });
  document.addEventListener("keydown", ({ key, target, defaultPrevented }) => {
    if (key === "Escape" && target.id === "answer-body" && !defaultPrevented) target.blur();
  });

  // Enter in the Cc field does not send the answer, and addresses of a restored draft are visible.
  document.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.target.id !== "answer-cc") return;
    event.preventDefault();
    event.target.form.elements.body.focus();
  });
  for (const name of ["threefold:restored", "submit"])
    document.addEventListener(name, () => {
      const added = document.getElementById("answer-cc");
      if (added?.value) added.closest("details").open = true;
    });

  // A saved reply is inserted at the cursor and replaces nothing.
  document.addEventListener("click", async ({ target }) => {
    if (target.id !== "insert-reply") return;
    const response = await threefold.device.fetch(target.previousElementSibling.value, { signal: AbortSignal.timeout(8000) }).catch(() => null);
    const text = response?.ok && !response.redirected ? await response.text().catch(() => null) : null;
    if (text === null) return threefold.toast("The saved reply could not be loaded. Reload the page and try again.", { bad: true });
    const { body } = target.form.elements;
    body.setRangeText(text, body.selectionEnd, body.selectionEnd, "end");
    body.dispatchEvent(new Event("input", { bubbles: true }));
    body.focus();
  });
})();

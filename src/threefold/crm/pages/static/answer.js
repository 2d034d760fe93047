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
})();

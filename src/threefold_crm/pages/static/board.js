// Moves cards by dragging, by the arrow keys and by their menus. Each way sends the same request, and the response
// replaces the board.
(() => {
  "use strict";
  let dragged = null;

  const moveCard = (card, to) => {
    if (!to) return;
    const focusId = `card-${card.dataset.id}`;
    self.htmx
      .ajax("POST", card.dataset.move, {
        source: card, // app.js stores the Idempotency-Key by source element
        target: "#board-lanes",
        swap: "outerHTML",
        values: { to, version: card.dataset.version },
      })
      .then(() => document.getElementById(focusId)?.focus());
  };
  const allowedColumns = (card) => card.dataset.moves.split("|").filter(Boolean);
  const columnNames = () => [...document.querySelectorAll("[data-column]")].map((column) => column.dataset.column);

  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || !["ArrowLeft", "ArrowRight"].includes(event.key)) return;
    const link = event.target.closest?.(".board-title");
    const card = link?.closest("[data-move]");
    if (!card) return;
    event.preventDefault();
    const names = columnNames();
    const allowed = allowedColumns(card);
    const step = event.key === "ArrowRight" ? 1 : -1;
    // Find the nearest allowed column on that side.
    for (let index = names.indexOf(card.closest("[data-column]").dataset.column) + step; index >= 0 && index < names.length; index += step)
      if (allowed.includes(names[index])) return moveCard(card, names[index]);
    self.threefold.toast("The card cannot move in that direction.");
  });

  document.addEventListener("click", (event) => {
    const button = event.target.closest?.("[data-to]");
    const card = button?.closest("[data-move]");
    if (card) moveCard(card, button.dataset.to);
  });

  const dropTarget = (event) => (dragged ? event.target.closest?.("[data-column]") : null);
  const clearHighlight = () => {
    for (const column of document.querySelectorAll(".column.target")) column.classList.remove("target");
  };
  document.addEventListener("dragstart", (event) => {
    const card = event.target.closest?.("[data-move]");
    if (!card) return;
    dragged = card;
    event.dataTransfer.effectAllowed = "move";
    event.dataTransfer.setData("text/plain", card.querySelector(".board-title").textContent);
    for (const column of document.querySelectorAll("[data-column]"))
      column.classList.toggle("barred", column !== card.closest("[data-column]") && !allowedColumns(card).includes(column.dataset.column));
  });
  document.addEventListener("dragover", (event) => {
    const column = dropTarget(event);
    if (!column || !allowedColumns(dragged).includes(column.dataset.column)) return;
    event.preventDefault();
    clearHighlight();
    column.classList.add("target");
  });
  document.addEventListener("drop", (event) => {
    const column = dropTarget(event);
    if (!column || !allowedColumns(dragged).includes(column.dataset.column)) return;
    event.preventDefault();
    moveCard(dragged, column.dataset.column);
  });
  document.addEventListener("dragend", () => {
    dragged = null;
    clearHighlight();
    for (const column of document.querySelectorAll(".column.barred")) column.classList.remove("barred");
  });
})();

// The plan has more tabs than a small screen shows. Scroll the current one into view.
addEventListener("DOMContentLoaded", () => {
  const current = document.querySelector(".tabs [aria-current]");
  if (!current) return;
  const tabs = current.parentElement;
  tabs.scrollLeft = current.offsetLeft - tabs.offsetLeft - (tabs.clientWidth - current.offsetWidth) / 2;
});

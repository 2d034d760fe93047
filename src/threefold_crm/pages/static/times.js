// Formats times in the reader's time zone and locale; the server writes them in UTC. Updated every 30 seconds.
(() => {
  "use strict";
  const relativeFormat = new Intl.RelativeTimeFormat("en", { numeric: "auto", style: "long" });
  const dateFormat = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short", year: "numeric" });
  const shortDateFormat = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short" });
  const fullFormat = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short", year: "numeric", hour: "2-digit", minute: "2-digit" });
  const units = [["day", 86400], ["hour", 3600], ["minute", 60]];

  const formatRelative = (date) => {
    const seconds = (date - Date.now()) / 1000;
    if (Math.abs(seconds) < 45) return "just now";
    if (Math.abs(seconds) > 6.5 * 86400) return (date.getFullYear() === new Date().getFullYear() ? shortDateFormat : dateFormat).format(date);
    const [unit, size] = units.find(([, size]) => Math.abs(seconds) >= size * 0.95) || units[2];
    return relativeFormat.format(Math.round(seconds / size), unit);
  };

  // The duration from or until now. The text next to it says which.
  const formatDuration = (date) => {
    const minutes = Math.max(1, Math.round(Math.abs(date - Date.now()) / 60000));
    if (minutes < 60) return `${minutes} min`;
    if (minutes < 48 * 60) return `${Math.floor(minutes / 60)} h ${minutes % 60 ? `${minutes % 60} min` : ""}`.trim();
    return `${Math.round(minutes / 1440)} days`;
  };

  const formatters = {
    ago: formatRelative,
    in: formatRelative,
    span: formatDuration,
    date: (date) => dateFormat.format(date),
    full: (date) => fullFormat.format(date),
  };
  const formatTimes = (root = document) => {
    for (const element of root.querySelectorAll("time[data-when]")) {
      const text = element.getAttribute("datetime");
      const date = new Date(text.length > 10 ? text : `${text}T12:00`); // a day alone is the same in every zone
      if (Number.isNaN(date.getTime())) continue;
      element.textContent =
        (text.length > 10 ? formatters[element.dataset.when] || fullFormat.format : formatters.date)(date);
      element.title = text.length > 10 ? fullFormat.format(date) : dateFormat.format(date);
    }
  };

  addEventListener("DOMContentLoaded", () => formatTimes());
  document.addEventListener("htmx:afterSettle", (event) => formatTimes(event.detail.target?.parentElement || document));
  document.addEventListener("threefold:shown", () => formatTimes());
  setInterval(formatTimes, 30000);
})();

// Labels the time axis in the viewer's zone, and writes the moment of its slider into the form.
(() => {
  "use strict";
  const MINUTE = 60, HOUR = 3600, DAY = 86400;
  const STEPS = [10, 30, ...[1, 2, 5, 10, 15, 30].map((n) => n * MINUTE), ...[1, 2, 3, 6, 12].map((n) => n * HOUR),
    ...[1, 2, 7, 14, 30, 90, 365].map((n) => n * DAY)];
  const LABEL_PX = 90;
  const field = document.getElementById("to");
  const slider = () => document.querySelector(".axis-band input");
  const ends = () => [Number(slider().dataset.since), Number(slider().dataset.until)];
  const offsetAt = (seconds) => -new Date(seconds * 1000).getTimezoneOffset() * MINUTE;
  let chosen; // seconds since 1970

  const withOffset = (seconds) => {
    const offset = offsetAt(seconds);
    const wall = new Date((seconds + offset) * 1000).toISOString().slice(0, 19).replace("T", " ");
    return `${wall} ${offset < 0 ? "-" : "+"}${new Date(Math.abs(offset) * 1000).toISOString().slice(11, 16)}`;
  };

  const add = (parent, name, attributes, text = "") => {
    const element = document.createElementNS(parent.namespaceURI, name);
    for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
    element.textContent = text;
    parent.append(element);
  };

  const drawTicks = () => {
    const ticks = document.querySelector(".axis-ticks");
    if (!ticks) return;
    const [since, until] = ends();
    const width = ticks.getBoundingClientRect().width;
    const step = STEPS.find((each) => each >= ((until - since) * LABEL_PX) / width) ?? STEPS.at(-1);
    ticks.replaceChildren();
    for (let wall = Math.ceil((since + offsetAt(since)) / step) * step; wall - offsetAt(until) < until; wall += step) {
      const at = wall - offsetAt(wall - offsetAt(wall));
      const x = (at - since) / (until - since);
      const style = wall % DAY === 0 ? { month: "short", day: "numeric" } : { timeStyle: step < MINUTE ? "medium" : "short" };
      if (Math.min(x, 1 - x) * width < LABEL_PX / 5) continue;
      add(ticks, "line", { x1: `${100 * x}%`, x2: `${100 * x}%`, y2: 6 });
      add(ticks, "text", { x: `${100 * x}%`, y: 20 }, new Date(at * 1000).toLocaleString(undefined, style));
    }
  };

  const describe = () => {
    const period = [...document.querySelectorAll(".axis-band [data-text]")].find((each) => chosen <= each.dataset.until);
    const text = chosen === undefined ? "The newest state."
      : `${new Date(chosen * 1000).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" })}. ${period?.dataset.text ?? "Unknown"}.`;
    slider().setAttribute("aria-valuetext", text);
    return text;
  };

  document.addEventListener("input", ({ target }) => {
    if (target !== slider()) return;
    const [since, until] = ends();
    chosen = target.value === target.max ? undefined : Math.ceil(since + ((until - since) * target.value) / target.max);
    field.value = chosen === undefined ? "" : withOffset(chosen);
    document.querySelector("[data-choice]").textContent = describe();
  });
  document.addEventListener("keydown", ({ target, key }) => {
    if (target === slider() && key === "Enter") field.form.requestSubmit();
  });
  document.addEventListener("part", ({ target }) => {
    if (!target.querySelector(".axis-band")) return;
    drawTicks();
    const text = describe();
    if (chosen === undefined) return;
    const [since, until] = ends();
    slider().value = (slider().max * (chosen - since)) / (until - since);
    document.querySelector("[data-choice]").textContent = text;
  });
  addEventListener("resize", drawTicks);
})();

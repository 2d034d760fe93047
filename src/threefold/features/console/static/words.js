// Fills "Words on this page" when it is opened, with those terms of console_words.py that the page has at that moment.
(() => {
  "use strict";
  const words = document.querySelector("[data-words]");
  const element = (name, textContent) => Object.assign(document.createElement(name), { textContent });
  words?.addEventListener("toggle", () => {
    const list = words.querySelector("dl");
    list.replaceChildren();
    if (!words.open) return;
    const terms = JSON.parse(words.dataset.words);
    const text = document.querySelector("main").innerText;
    const found = terms.filter(([, pattern]) => new RegExp(pattern, "i").test(text));
    for (const [name, , meaning] of found.length ? found : terms) list.append(element("dt", name), element("dd", meaning));
  });
})();

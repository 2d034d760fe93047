// Shows the HTML of an e-mail instead of its text once the frame has loaded, and gives the frame the height of its content.
// The frame runs no script (mail_in/html_view.py). If it does not load, the text stays.
(() => {
  "use strict";
  const MAX_HEIGHT = 30000; // a longer message scrolls within its frame

  const fit = (frame) => {
    const root = frame.contentDocument?.documentElement;
    if (!root?.dataset.remote) return;
    const { body } = frame.contentDocument;
    const content = Math.max(body.offsetHeight, body.scrollHeight);
    const scrollBar = Math.max(frame.contentWindow.innerHeight - root.clientHeight, 0);
    root.style.overflowY = content > MAX_HEIGHT ? "auto" : "";
    frame.height = Math.min(content, MAX_HEIGHT) + scrollBar + frame.offsetHeight - frame.clientHeight;
    frame.parentElement.querySelector("[data-wide]").hidden = root.scrollWidth <= root.clientWidth; // a phone shows no scroll bar
  };

  const pictures = (count, rest) => (count > 0 ? `${count} ${count === "1" ? "picture" : "pictures"} ${rest}` : "");

  const show = (frame) => {
    const box = frame.parentElement;
    const { remote, missing, incomplete } = frame.contentDocument?.documentElement.dataset ?? {};
    const note = box.querySelector("[data-note]");
    note.textContent = remote
      ? `${pictures(remote, "from the internet not loaded.")} ${pictures(missing, "cannot be shown here.")}`.trim()
      : "The formatting of this e-mail cannot be shown. The original has it.";
    box.toggleAttribute("data-incomplete", incomplete !== undefined);
    if (incomplete !== undefined) note.textContent += " The plain text has further words:";
    note.hidden = !note.textContent;
    if (!remote) return delete box.dataset.view;
    box.dataset.view ||= "html";
    fit(frame);
    new ResizeObserver(() => requestAnimationFrame(() => fit(frame))).observe(frame.contentDocument.body);
  };

  const hasLoaded = (frame) => frame.contentDocument?.URL !== "about:blank" && frame.contentDocument?.readyState === "complete";
  document.addEventListener("load", ({ target }) => target.matches?.(".mail-html iframe") && show(target), true);
  for (const frame of document.querySelectorAll(".mail-html iframe")) if (hasLoaded(frame)) show(frame);

  document.addEventListener("click", (event) => {
    const box = event.target.closest?.("[data-mail-switch]")?.closest(".said").querySelector(".mail-html");
    if (!box) return;
    box.dataset.view = box.dataset.view === "html" ? "text" : "html";
    fit(box.querySelector("iframe"));
  });
})();

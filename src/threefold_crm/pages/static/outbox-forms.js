// Forms that work without a connection (data-outbox), the outbox badge, and the list of unsent messages.
(() => {
  "use strict";
  const { store, device, outbox } = self.threefold;
  const toast = (...args) => self.threefold.toast?.(...args);
  const ALREADY_SENT = { detail: "this form was already sent before the page closed", hint: "check that it has arrived, or send it again as a second copy" };
  const MAX_FLUSH_MS = 1500;
  const filesOf = (entry) => entry.fields.map(([, value]) => value).filter((value) => value instanceof Blob);

  // UUIDv7. The device generates the record's id, so that it stays the same for each attempt to send the form.
  const uuid7 = () => {
    const bytes = crypto.getRandomValues(new Uint8Array(16));
    const now = BigInt(Date.now());
    for (let index = 0; index < 6; index += 1) bytes[index] = Number((now >> BigInt(40 - 8 * index)) & 255n);
    bytes[6] = (bytes[6] & 0x0f) | 0x70;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    const hex = [...bytes].map((byte) => byte.toString(16).padStart(2, "0")).join("");
    return hex.replace(/(.{8})(.{4})(.{4})(.{4})(.{12})/, "$1-$2-$3-$4-$5");
  };

  // A form keeps its Idempotency-Key until the write is accepted, rejected or saved in the outbox.
  const renewIds = (form) => {
    form.dataset.key = crypto.randomUUID();
    for (const input of form.querySelectorAll("input[data-new-id]")) input.value = uuid7();
  };

  // The problem of each field, after its label. Customers never see the name of a column or a header.
  const fieldProblems = (problem, labels = {}, except = []) =>
    Object.entries(problem?.fields || {})
      .filter(([name]) => !except.includes(name) && name !== "Idempotency-Key")
      .map(([name, text]) => {
        const label = labels[name] || (document.querySelector(".frame-staff") && name.replace(/_id$/, "").replaceAll("_", " "));
        return label ? `${label}: ${text}.` : `${text[0].toUpperCase()}${text.slice(1)}.`;
      });

  const showErrors = (form, problem) => {
    const fields = problem?.fields || {};
    for (const fieldError of form.querySelectorAll("[data-error]")) {
      const text = fields[fieldError.dataset.error] || "";
      fieldError.textContent = text ? text[0].toUpperCase() + text.slice(1) : "";
      const input = form.elements[fieldError.dataset.error];
      if (input instanceof Element) text ? input.setAttribute("aria-invalid", "true") : input.removeAttribute("aria-invalid");
    }
    const firstInvalid = form.querySelector("[aria-invalid='true']");
    if (firstInvalid) firstInvalid.focus();
    const fieldNames = [...form.querySelectorAll("[data-error]")].map((fieldError) => fieldError.dataset.error);
    const otherErrors = fieldProblems(problem, fieldLabels(form), fieldNames);
    showNote(form, problem && (!firstInvalid || otherErrors.length) ? [self.threefold.problemText(problem), ...otherErrors].join(" ") : "", "red");
    if (problem && !firstInvalid) form.querySelector("[data-form-note]").scrollIntoView({ block: "center" });
  };

  const showNote = (form, text, tone = "amber", href = "", action = "") => {
    let note = form.querySelector("[data-form-note]");
    if (!note) {
      note = document.createElement("div");
      note.dataset.formNote = "";
      form.prepend(note);
    }
    note.className = `alert tone-${tone}`;
    note.setAttribute("role", "alert");
    note.hidden = !text;
    delete note.dataset.queued;
    const paragraph = Object.assign(document.createElement("p"), { textContent: text });
    note.replaceChildren(paragraph);
    if (href) {
      paragraph.append(" ");
      paragraph.append(Object.assign(document.createElement("a"), { href, textContent: action }));
    }
  };

  // The labels of the form's fields, for the outbox list.
  const fieldLabels = (form) =>
    Object.fromEntries([...form.elements].filter(({ name, labels }) => name && labels?.length).map(({ name, labels }) => [name, labels[0].firstChild.textContent.trim()]));

  // Send a new write after those in the outbox. If they are not sent in time, it has to wait behind them.
  const writeInOrder = async (entry) => {
    // The offline page does not try first: a request to a site that is gone can take minutes to fail.
    if (document.querySelector("#away-state:not([hidden])")) return { outcome: "away" };
    const findEarlier = async () => (await outbox.all().catch(() => [])).find(outbox.blocksLater);
    if (await findEarlier()) await Promise.race([flush({ force: true }), new Promise((resolve) => setTimeout(resolve, MAX_FLUSH_MS))]);
    return (await findEarlier()) ? { outcome: "behind" } : outbox.write(entry);
  };

  const submit = async (form, submitter) => {
    const files = await self.threefold.attach.files(form);
    if (form.dataset.busy) return;
    form.dataset.key ||= crypto.randomUUID();
    const data = new FormData(form, submitter);
    for (const file of files) data.append("file", file);
    const fields = [...data].filter(([, value]) => !(value instanceof File) || value.size > 0);
    const title = form.dataset.outboxTitle ? String(data.get(form.dataset.outboxTitle) || "") : "";
    const entry = {
      key: form.dataset.key,
      url: new URL(form.action).pathname,
      fields,
      what: form.dataset.outboxWhat || "Change",
      title: (title.trim() || files.map(({ name }) => name).join(", ")).slice(0, 120),
      labels: fieldLabels(form),
      page: form.dataset.outboxPage || location.pathname,
      user: document.body.dataset.user || (await store.get("notes", "user").catch(() => "")) || "",
    };
    form.dataset.busy = "1";
    form.setAttribute("aria-busy", "true");
    for (const button of form.querySelectorAll("[type='submit']")) button.setAttribute("aria-disabled", "true");
    const locked = [...form.querySelectorAll("textarea:read-write, input:read-write")]; // text that is typed now would be lost
    for (const input of locked) input.readOnly = true;
    if (files.length) showNote(form, `Sending ${files.length === 1 ? "1 file" : `${files.length} files`}…`, "grey");
    self.threefold.drafts.save(form, { sending: true });
    const endWatch = self.threefold.waiting.watch(form, { short: !files.length });
    try {
      const editedKey = form.dataset.mends;
      const result = await writeInOrder(entry);
      if (result.outcome === "done") {
        self.threefold.ignoreSecondTap(submitter ?? form, result.responseBody.goto && !result.deferred);
        if (editedKey) await outbox.discard(editedKey); // not earlier: until then, only the outbox has the text
        handleSuccess(form, result);
      } else if (result.outcome === "refused" || result.outcome === "conflict") {
        const alreadySent = result.problem?.fields?.["Idempotency-Key"];
        showErrors(form, alreadySent ? ALREADY_SENT : result.problem);
        if (alreadySent) renewIds(form);
        else if (result.outcome === "refused") form.dataset.key = crypto.randomUUID(); // another body needs another key
        if (result.outcome === "refused") self.threefold.drafts.save(form);
      } else {
        await saveToOutbox(form, entry, result, editedKey);
        self.threefold.ignoreSecondTap(submitter ?? form);
      }
    } catch (error) {
      showNote(form, `This could not be saved on this device: ${error.message}. Copy your text before you leave the page.`, "red");
    } finally {
      endWatch();
      for (const input of locked) input.readOnly = false;
      delete form.dataset.busy;
      form.removeAttribute("aria-busy");
      for (const button of form.querySelectorAll("[type='submit']")) button.removeAttribute("aria-disabled");
    }
  };

  // Empty a form whose content is on the server or in the outbox. A draft that waited behind an edited entry returns.
  const clearForm = (form) => {
    const wasEditing = form.dataset.mends;
    delete form.dataset.mends;
    form.reset();
    showErrors(form, null);
    renewIds(form);
    if (wasEditing) self.threefold.drafts.restore(form);
    else self.threefold.drafts.forget(form);
  };

  const handleSuccess = (form, { responseBody, deferred }) => {
    const text = deferred
      ? responseBody.message || "Received. It will be entered when the system is back."
      : responseBody.message;
    clearForm(form);
    form.dispatchEvent(new CustomEvent("threefold:done", { bubbles: true, detail: responseBody }));
    if (responseBody.goto && !deferred) {
      if (text) self.threefold.toastOnNextPage?.(text);
      location.assign(responseBody.goto);
    } else if (deferred) showNote(form, text, "green");
    else toast(text);
  };

  const reasonToWait = (outcome, problem) => {
    if (outcome === "signed-out") return "You are signed out.";
    const delay = self.threefold.waiting.reason();
    if (delay) return delay;
    if (!navigator.onLine) return "This device has no network.";
    if (outcome === "behind") return "An earlier message has to be sent first.";
    if (outcome !== "away") return "The server could not save it now.";
    if (problem?.detail) return `${problem.detail[0].toUpperCase()}${problem.detail.slice(1)}.`;
    return "Our service is interrupted, or cannot be reached from here.";
  };

  const saveToOutbox = async (form, entry, { outcome, problem: reported }, editedKey) => {
    const problem = reported && self.threefold.problemForReader(reported);
    await outbox.add({ ...entry, problem });
    if (editedKey && editedKey !== entry.key) await outbox.discard(editedKey); // not earlier: until then, only the old entry has the text
    clearForm(form);
    const reason = reasonToWait(outcome, problem);
    const content = filesOf(entry).length ? "What you entered, with its files," : "Your text";
    showNote(form, `${reason} ${content} is saved on this device and will be sent automatically.`, "amber", "/outbox", "Open the outbox");
    const note = form.querySelector("[data-form-note]");
    note.dataset.queued = entry.key;
    note.scrollIntoView({ block: "nearest" });
    renderOutbox();
  };

  document.addEventListener("submit", (event) => {
    const form = event.target;
    if (form.matches("[data-outbox]")) {
      event.preventDefault();
      submit(form, event.submitter);
    } else if (form.method === "post" && !form.matches("[hx-post], [hx-put], [hx-patch], [hx-delete], [data-script]")) {
      event.preventDefault(); // the service worker does not sign navigations with POST, so the server would reject it
      toast("This form cannot be sent. Reload the page and try again.", { bad: true });
    }
  });

  document.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey) || !event.target.form?.matches("[data-outbox]")) return;
    event.preventDefault();
    event.target.form.requestSubmit();
  });
  addEventListener("pagehide", () => sessionStorage.setItem("threefold-previous-page", location.pathname)); // for answer.js

  // Remove the error message of a field when the user changes it.
  document.addEventListener("input", ({ target }) => {
    const fieldError = target.name && target.form?.querySelector(`[data-error="${CSS.escape(target.name)}"]`);
    if (!fieldError) return;
    fieldError.textContent = "";
    target.removeAttribute("aria-invalid");
  });

  // ---- The list and the badge.

  const element = (tag, className, text) => Object.assign(document.createElement(tag), { className, textContent: text || "" });

  const createButton = (text, className, onClick) => {
    const button = element("button", `button small ${className}`, text);
    button.type = "button";
    button.addEventListener("click", onClick);
    return button;
  };

  const renderEntry = (entry) => {
    const item = element("li", "");
    item.dataset.entry = entry.key;
    const content = element("div", "grow");
    const header = element("div", "row");
    const refused = entry.state === "refused";
    header.append(element("span", "strong", entry.title || entry.what), element("span", `pill tone-${refused ? "red" : "amber"}`, refused ? "Rejected" : "Waiting"));
    const time = element("time", "muted small");
    time.dateTime = new Date(entry.at).toISOString();
    time.dataset.when = "ago";
    const detail = element("div", "muted small");
    detail.append(`${entry.what}, written `, time);
    content.append(header, detail);
    if (filesOf(entry).length) content.append(element("p", "muted small", `Files: ${filesOf(entry).map(({ name }) => name).join(", ")}`));
    if (entry.problem) {
      content.append(element("p", "small", [self.threefold.problemText(entry.problem), ...fieldProblems(entry.problem, entry.labels)].join(" ")));
    }
    const actions = element("div", "row");
    if (refused) actions.append(createButton("Edit", "", () => editEntry(entry)));
    else actions.append(createButton("Send now", "", () => flush({ force: true, report: true })));
    actions.append(createButton("Discard", "plain danger", () => confirm(`Discard “${entry.title || entry.what}”? It has not been sent.`) && outbox.discard(entry.key)));
    item.append(content, actions);
    return item;
  };

  const editEntry = (entry) => {
    const form = [...document.querySelectorAll("form[data-outbox]")].find((candidate) => new URL(candidate.action).pathname === entry.url);
    if (form) fillForm(form, entry);
    else location.assign(`${entry.page}#mend=${entry.key}`);
  };

  const fillForm = (form, entry) => {
    form.dataset.mends = entry.key;
    form.reset();
    for (const [name, value] of entry.fields) {
      const input = form.elements[name];
      if (!input || value instanceof Blob) continue;
      if (input instanceof RadioNodeList || input.type !== "checkbox") input.value = value;
      else input.checked = true;
    }
    self.threefold.attach.restore(form, filesOf(entry))?.then(() => showErrors(form, entry.problem));
    form.dispatchEvent(new Event("threefold:restored", { bubbles: true }));
    form.dataset.key = crypto.randomUUID();
    showErrors(form, entry.problem);
    form.scrollIntoView({ block: "start" });
  };

  let renderedState = "";
  const renderOutbox = async () => {
    const notes = [...document.querySelectorAll("[data-queued]")].map((note) => [note, note.dataset.queued]);
    const entries = await outbox.all().catch(() => []);
    // A form promises to send its entry only while that waits.
    for (const [note, queued] of notes) if (note.dataset.queued === queued) note.hidden = !entries.some(({ key, state }) => key === queued && state === "pending");
    for (const count of document.querySelectorAll("[data-outbox-count]")) count.textContent = entries.length;
    const badge = document.getElementById("outbox-badge");
    if (badge) {
      badge.hidden = entries.length === 0;
      badge.title = `${entries.length} waiting on this device`;
      badge.querySelector(".badge").className = `badge tone-${entries.some(({ state }) => state === "refused") ? "red" : "amber"}`;
    }
    const currentState = JSON.stringify(entries.map(({ key, state, tries }) => [key, state, tries]));
    if (currentState !== renderedState)
      for (const list of document.querySelectorAll("[data-outbox-list]")) {
        list.replaceChildren(...entries.map(renderEntry));
        list.closest("[data-outbox-card]")?.toggleAttribute("hidden", entries.length === 0);
      }
    for (const empty of document.querySelectorAll("[data-outbox-empty]")) empty.hidden = entries.length > 0;
    renderedState = currentState;
    document.dispatchEvent(new Event("threefold:shown"));
    scheduleFlush(entries);
  };

  // ---- When to send: on page load, when the network or the user returns, and by a timer while messages wait.

  let timer = null;
  const scheduleFlush = (entries) => {
    clearTimeout(timer);
    const retryTimes = outbox.sendable(entries).map((entry) => entry.next);
    if (retryTimes.length) timer = setTimeout(flush, Math.max(1000, Math.min(...retryTimes) - Date.now()));
  };

  const flush = async ({ force = false, report = false } = {}) => {
    if (!(await device.key().catch(() => null))) return;
    const sent = await outbox.send({ force }).catch(() => 0);
    if (report && !sent) toast("Sending failed. It will be tried again automatically.");
    renderOutbox();
  };

  addEventListener("threefold:outbox", renderOutbox);
  addEventListener("threefold:sent", ({ detail: { entry, responseBody } }) => {
    toast(`Sent: ${entry.title || entry.what}`, responseBody?.goto ? { action: "Open", href: responseBody.goto } : {});
    for (const region of document.querySelectorAll("[data-live]")) self.htmx?.trigger(region, "live");
  });
  addEventListener("online", () => flush({ force: true }));
  document.addEventListener("threefold:connected", () => flush({ force: true }));
  document.addEventListener("threefold:site", () => flush({ force: true })); // the site accepts or defers changes again
  document.addEventListener("visibilitychange", () => document.hidden || flush({ force: true }));
  addEventListener("focus", () => flush());

  addEventListener("DOMContentLoaded", async () => {
    for (const form of document.querySelectorAll("form[data-outbox]")) renewIds(form);
    await renderOutbox();
    const key = /^#mend=(.+)$/.exec(location.hash)?.[1];
    const entry = key && (await outbox.all().catch(() => [])).find((each) => each.key === key);
    if (entry) {
      history.replaceState(null, "", location.pathname + location.search);
      const form = [...document.querySelectorAll("form[data-outbox]")].find((candidate) => new URL(candidate.action).pathname === entry.url);
      if (form) fillForm(form, entry);
    }
    flush({ force: true });
  });
  // Update the page after a successful send, without waiting for the live stream.
  document.addEventListener("threefold:done", () => {
    for (const region of document.querySelectorAll("[data-live]")) self.htmx?.trigger(region, "live");
  });
  document.addEventListener("htmx:afterSettle", () => {
    for (const form of document.querySelectorAll("form[data-outbox]:not([data-key])")) renewIds(form);
  });

  self.threefold.outboxForms = { renewIds };
})();

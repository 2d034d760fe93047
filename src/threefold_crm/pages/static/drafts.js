// Drafts: what a user has entered into a form with data-outbox stays on this device until it is sent or discarded, or
// the user signs out. The text is in localStorage, which is written before a page can close; files are in IndexedDB.
//
// After a draft is restored, each restored field gets the event "change" and the form gets "threefold:restored".
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const { store } = threefold;
  const FORMS = "form[data-outbox]:not([data-attach-send])";
  const SKIPPED = "[type=file], [type=password], [type=submit], [type=button], [data-new-id]";
  const MAX_AGE_MS = 30 * 24 * 3600 * 1000;
  const hiddenDefaults = new WeakMap(); // a hidden input has no default value of its own
  const watched = new WeakSet();
  let user = document.body.dataset.user || "";
  let restoring = false;
  let warned = false;

  const keyOf = (form) => `draft:${user}:${new URL(form.action).pathname}`;
  const isChoice = (field) => field.type === "radio" || field.type === "checkbox";
  const nameOf = (field) => (isChoice(field) ? `${field.name}=${field.value}` : field.name || `#${field.id}`);
  const valueOf = (field) => (isChoice(field) ? field.checked : field.value);
  const fieldsOf = (form) => [...form.elements].filter((field) => field.matches("input, textarea, select") && (field.name || field.id) && !field.matches(SKIPPED));

  const defaultOf = (field) => {
    if (isChoice(field)) return field.defaultChecked;
    if (field.type === "hidden") return hiddenDefaults.get(field) ?? "";
    if (field.matches("select")) return ([...field.options].find((option) => option.defaultSelected) || field.options[0])?.value ?? "";
    return field.defaultValue;
  };

  const read = (key) => {
    try {
      return JSON.parse(localStorage.getItem(key));
    } catch {
      return null;
    }
  };

  const remove = (key) => {
    localStorage.removeItem(key);
    return store.remove("notes", key).catch(() => {});
  };

  const warn = () => {
    if (!warned) threefold.toast?.("Your draft cannot be saved on this device. Keep this page open until you have sent it.", { bad: true });
    warned = true;
  };

  // While a form shows a rejected message of the outbox, the outbox has its text, and the form's draft waits.
  const keepsDraft = (form) => user && watched.has(form) && !restoring && !form.dataset.mends;

  // `sending`: the request may reach the server although the page closes, so a repetition needs the same key and ids.
  const save = (form, { sending = false } = {}) => {
    if (!keepsDraft(form)) return;
    const changed = fieldsOf(form).filter((field) => valueOf(field) !== defaultOf(field));
    const files = threefold.attach.current(form).map(({ name }) => name);
    const hasText = changed.some((field) => !isChoice(field) && !field.matches("select, [type=hidden]") && field.value.trim());
    const draft = { at: Date.now(), values: Object.fromEntries(changed.map((field) => [nameOf(field), valueOf(field)])), files };
    if (sending) draft.sent = { key: form.dataset.key, ids: [...form.querySelectorAll("[data-new-id]")].map(({ value }) => value) };
    try {
      if (hasText || files.length) localStorage.setItem(keyOf(form), JSON.stringify(draft));
      else if (read(keyOf(form))) remove(keyOf(form));
    } catch {
      warn();
    }
  };

  const setValues = (form, wanted) => {
    restoring = true;
    const changed = fieldsOf(form).filter((field) => wanted(field) !== undefined);
    for (const field of changed) field[isChoice(field) ? "checked" : "value"] = wanted(field);
    for (const field of changed) if (field.type !== "radio" || field.checked) field.dispatchEvent(new Event("change", { bubbles: true }));
    form.dispatchEvent(new Event("threefold:restored", { bubbles: true }));
    restoring = false;
  };

  const discard = (form) => {
    form.reset();
    setValues(form, (field) => (field.type === "hidden" || field.matches("select") ? defaultOf(field) : undefined));
    threefold.outboxForms.renewIds(form);
    remove(keyOf(form));
    form.querySelector("textarea, input:not([type=hidden], [hidden], details *)")?.focus();
  };

  const showNotice = (form, text) => {
    form.querySelector("[data-draft-note]")?.remove();
    const note = Object.assign(document.createElement("div"), { className: "draft-note" });
    note.dataset.draftNote = "";
    note.setAttribute("role", "status");
    const button = Object.assign(document.createElement("button"), { className: "button small plain", type: "button", textContent: "Discard draft" });
    button.addEventListener("click", () => form.dataset.busy || discard(form));
    note.append(Object.assign(document.createElement("span"), { textContent: text }), button);
    (form.querySelector(".card-body") || form).prepend(note);
  };

  const restore = (form) => {
    const draft = user && read(keyOf(form));
    if (!draft) return;
    setValues(form, (field) => draft.values[nameOf(field)]);
    let text = draft.values["internal=true"] ? "Your draft of an internal note was restored." : "Your draft was restored.";
    if (draft.sent) {
      form.dataset.key = form.dataset.draftKey = draft.sent.key;
      form.querySelectorAll("[data-new-id]").forEach((input, index) => (input.value = draft.sent.ids[index]));
      text += " It may have been sent already. If you send it unchanged, it is saved only once.";
    }
    showNotice(form, text);
    if (!draft.files.length) return;
    const stored = store.get("notes", keyOf(form)).catch(() => null).then((files) => {
      const missing = draft.files.filter((name) => !files?.some((file) => file.name === name));
      if (missing.length) showNotice(form, `${text} Please attach these files again: ${missing.join(", ")}.`);
      return (files || []).filter(({ name }) => draft.files.includes(name));
    });
    threefold.attach.restore(form, stored);
  };

  const watchNewForms = () => {
    for (const form of document.querySelectorAll(FORMS)) {
      if (watched.has(form)) continue;
      watched.add(form);
      for (const field of form.querySelectorAll("[type=hidden]")) hiddenDefaults.set(field, field.value);
      restore(form);
    }
  };

  const onEdit = ({ target }) => {
    const form = target.form || target.closest?.("form");
    if (!form || !keepsDraft(form) || form.dataset.busy) return;
    if (form.dataset.draftKey === form.dataset.key) threefold.outboxForms.renewIds(form); // another body needs another key
    save(form);
  };
  for (const name of ["input", "change", "threefold:files"]) document.addEventListener(name, onEdit);
  document.addEventListener("threefold:files", ({ target: form }) => {
    if (keepsDraft(form)) store.put("notes", threefold.attach.current(form), keyOf(form)).catch(warn);
  });
  document.addEventListener("reset", ({ target }) => target.querySelector("[data-draft-note]")?.remove());
  document.addEventListener("htmx:afterSettle", watchNewForms);

  const storedKeys = (prefix) => Object.keys(localStorage).filter((key) => key.startsWith(prefix));

  addEventListener("DOMContentLoaded", async () => {
    user ||= (await store.get("notes", "user").catch(() => "")) || ""; // the offline page names no user
    for (const key of storedKeys("draft:")) if (!(Date.now() - read(key)?.at < MAX_AGE_MS)) remove(key);
    watchNewForms();
  });

  threefold.drafts = {
    save,
    restore,
    forget: (form) => user && watched.has(form) && remove(keyOf(form)),
    // Remove all drafts of the user, at sign-out.
    clear: () => {
      const prefix = `draft:${user}:`;
      user = "";
      for (const key of storedKeys(prefix)) localStorage.removeItem(key);
      return store.remove("notes", IDBKeyRange.bound(prefix, `${prefix}\uffff`)).catch(() => {});
    },
  };
})();

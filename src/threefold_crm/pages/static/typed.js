// Fields for dates, times and numbers (data-typed="date|time|integer|cents"), and the length of texts (data-maximum).
// The server reads what is typed (/typed). The field shows how it was read, or why not; then its form is not sent.
// data-past: "Friday" means the latest Friday. data-typed-by: the id of a select whose option names the type.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const FIELDS = "input[data-typed], input[data-typed-by]";
  const TYPES = ["date", "time", "integer", "cents"];
  const MONTHS = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(" ");
  const states = new WeakMap(); // for each input: {text, type, answer, result, timer}
  let skew = 0; // seconds to add to the device's clock
  threefold.store?.get("notes", "skew").then((seconds) => (skew = seconds || 0), () => {});

  const typeOf = (input) => {
    const type = input.dataset.typed ?? document.getElementById(input.dataset.typedBy)?.selectedOptions[0]?.dataset.type;
    return TYPES.includes(type) ? type : "";
  };
  const fieldsOf = (form) => [...(form?.querySelectorAll?.(FIELDS) ?? [])].filter((input) => !input.disabled && typeOf(input));
  const savesChange = (form) => form.matches("[data-outbox], [hx-post]");

  const hiddenField = (form, name) =>
    form.elements[name] ?? form.appendChild(Object.assign(document.createElement("input"), { type: "hidden", name }));

  // A relative date counts from the moment at which it was typed, however much later the form arrives.
  const noteMoment = (form, { keep = false } = {}) => {
    hiddenField(form, "typed_zone").value = Intl.DateTimeFormat().resolvedOptions().timeZone || "UTC";
    const at = hiddenField(form, "typed_at");
    if (!keep || !at.value) at.value = new Date(Date.now() + skew * 1000).toISOString();
  };

  const noteBeside = (input, kind) => {
    const id = `${input.id}-${kind}`;
    let note = document.getElementById(id);
    if (!note) {
      note = Object.assign(document.createElement("span"), { id, className: kind === "error" ? "error form-error small" : "hint muted small" });
      note.setAttribute("aria-live", "polite");
      input.after(note);
      input.setAttribute("aria-describedby", `${input.getAttribute("aria-describedby") ?? ""} ${id}`.trim());
    }
    return note;
  };

  const showError = (input, text) => {
    noteBeside(input, "error").textContent = text;
    if (text) input.setAttribute("aria-invalid", "true");
    else input.removeAttribute("aria-invalid");
  };

  // The line for the reading keeps its height when it is empty, so that no button moves during a click.
  const showReading = (input, text) => (noteBeside(input, "reading").textContent = text || (input.closest(".fields") ? "\u00a0" : ""));

  const ask = async (input, text, type) => {
    const { typed_zone: zone, typed_at: at } = input.form.elements;
    const query = new URLSearchParams({ text, past: "past" in input.dataset, typed_zone: zone.value, typed_at: at.value });
    const response = await threefold.device.fetch(`/typed/${type}?${query}`, { signal: AbortSignal.timeout(5000) }).catch(() => null);
    return (response?.ok && (await response.json().catch(() => null))) || {};
  };

  // The state of the field's current text. Its result is {value, shown}, {error}, or {} without a connection.
  const read = (input) => {
    const [text, type, known] = [input.value.trim(), typeOf(input), states.get(input)];
    if (known?.text === text && known.type === type) return known;
    const state = { text, type, result: text && type ? null : {} };
    states.set(input, state);
    if (state.result) showReading(input, "");
    else {
      noteMoment(input.form, { keep: true });
      state.answer = ask(input, text, type).then((result) => {
        state.result = result;
        if (input.value.trim() === text) showReading(input, result.shown ? `Read as ${result.shown}` : result.error ? "" : "It is read when you save.");
      });
    }
    return state;
  };

  // The server writes a time in UTC. It is shown in the user's zone, and sent back as it came unless the user edits it.
  const prepare = () => {
    for (const input of document.querySelectorAll(FIELDS)) {
      if (states.has(input) || !input.form) continue;
      noteMoment(input.form, { keep: true });
      showReading(input, "");
      const [value, type] = [input.value, typeOf(input)];
      const date = type === "time" && /^\d{4}-\d\d-\d\dT[\d:.]+Z$/.test(value) ? new Date(value) : null;
      if (date && !Number.isNaN(date.getTime())) {
        input.value = `${date.getDate()} ${MONTHS[date.getMonth()]} ${date.getFullYear()}, ${date.toTimeString().slice(0, 5)}`;
        states.set(input, { text: input.value, type, result: { value, stored: true } });
      } else if (/^(\d+(\.\d\d)?|\d{4}-\d\d-\d\d)$/.test(value) && type !== "time") states.set(input, { text: value, type, result: {} });
      else read(input);
    }
  };

  // A form that saves is read again by the server. A filter is a URL, so it gets the time that was read.
  const replaceTimes = (form, set) => {
    for (const input of fieldsOf(form)) {
      const { text, type, result } = states.get(input) ?? {};
      if (type === "time" && text === input.value.trim() && result?.value && (result.stored || !savesChange(form))) set(input.name, result.value);
    }
  };
  document.addEventListener("formdata", ({ target, formData }) => {
    replaceTimes(target, (name, value) => formData.set(name, value));
    if (!savesChange(target)) for (const name of ["typed_zone", "typed_at"]) formData.delete(name);
  });
  document.addEventListener("htmx:configRequest", ({ detail }) => {
    if (detail.verb !== "get") replaceTimes(detail.elt.closest?.("form"), (name, value) => (detail.parameters[name] = value));
  });

  // Show the result of a field. In a filter, a day is replaced with the day that was read. Returns whether it is valid.
  const settle = (input) => {
    const state = read(input);
    const { error, value } = state.result ?? {};
    if (error) showError(input, error);
    else if (value && state.type === "date" && !savesChange(input.form)) input.value = state.text = value;
    return !error;
  };

  const timers = new WeakMap();
  document.addEventListener("input", ({ target, isTrusted }) => {
    if (target.matches?.("[data-maximum][aria-invalid]")) showError(target, "");
    if (!target.matches?.(FIELDS) || !target.form) return;
    noteMoment(target.form, { keep: !isTrusted });
    showError(target, "");
    showReading(target, "");
    states.set(target, {});
    clearTimeout(timers.get(target));
    timers.set(target, setTimeout(() => read(target), 200));
  });

  // Scripts that react to a changed filter get the event after the text is read.
  document.addEventListener("change", async (event) => {
    const input = event.target;
    if (!input.matches?.(FIELDS) || !input.form || event.detail === "read" || !typeOf(input)) return;
    const isFilter = !savesChange(input.form);
    if (isFilter) event.stopPropagation();
    await read(input).answer;
    if (settle(input) && isFilter) input.dispatchEvent(new CustomEvent("change", { bubbles: true, detail: "read" }));
  }, true);

  const checkLength = (input) => {
    const [length, maximum] = [[...input.value.trim()].length, Number(input.dataset.maximum)];
    if (length > maximum) showError(input, `Is too long: ${length.toLocaleString("en")} characters, at most ${maximum.toLocaleString("en")}.`);
    return length <= maximum;
  };

  document.addEventListener("submit", async (event) => {
    const form = event.target;
    const stop = () => (event.preventDefault(), event.stopPropagation());
    const fields = fieldsOf(form);
    if (fields.length) noteMoment(form, { keep: true });
    const waiting = fields.map(read).filter(({ result }) => !result);
    if (waiting.length) {
      stop();
      if (form.dataset.reading) return;
      form.dataset.reading = "1";
      await Promise.all(waiting.map(({ answer }) => answer));
      delete form.dataset.reading;
      form.requestSubmit(event.submitter);
      return;
    }
    const invalid = [...fields.filter((input) => !settle(input)), ...[...form.querySelectorAll("[data-maximum]:enabled")].filter((input) => !checkLength(input))];
    if (!invalid.length) return;
    stop();
    invalid[0].focus();
  }, true);

  document.addEventListener("reset", ({ target }) => {
    for (const input of fieldsOf(target)) {
      states.set(input, {});
      showReading(input, "");
    }
  });
  addEventListener("DOMContentLoaded", prepare);
  document.addEventListener("htmx:afterSettle", prepare);
})();

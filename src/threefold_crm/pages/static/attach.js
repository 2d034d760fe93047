// The file field of a form (files.html): choosing, dragging, pasting and photographing, and the list of chosen files.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const MAX_SIZE = 25 * 2 ** 20; // pages/form_input.py has the same limits
  const MAX_FILES = 20;
  const MAX_TOTAL_SIZE = 60 * 2 ** 20;
  const states = new WeakMap(); // by form: {files, ready}

  const stateOf = (form) => states.get(form) || states.set(form, { files: [], ready: Promise.resolve() }).get(form);
  const fieldOf = (form) => form?.querySelector("[data-attach]");
  const element = (tag, className, textContent = "") => Object.assign(document.createElement(tag), { className, textContent });
  const sizeText = (size) => (size < 1e3 ? `${size} B` : size < 1e6 ? `${(size / 1e3).toFixed(1)} kB` : `${(size / 1e6).toFixed(1)} MB`);

  const thumbnail = (file) => {
    const picture = Object.assign(element("img", ""), { alt: "", src: URL.createObjectURL(file) });
    picture.onload = () => URL.revokeObjectURL(picture.src);
    picture.onerror = () => {
      URL.revokeObjectURL(picture.src);
      picture.remove();
    };
    return picture;
  };

  const renderFile = (form, file) => {
    const item = element("li", "");
    if (/^image\/(png|jpeg|gif|webp)$/.test(file.type)) item.append(thumbnail(file));
    const button = Object.assign(element("button", "button small plain", "Remove"), { type: "button" });
    button.setAttribute("aria-label", `Remove “${file.name}”`);
    button.addEventListener("click", () => {
      if (form.dataset.busy) return;
      show(form, stateOf(form).files.filter((other) => other !== file));
      form.dispatchEvent(new Event("threefold:files", { bubbles: true }));
      fieldOf(form).querySelector("input").focus();
    });
    item.append(element("bdi", "cut", file.name), element("span", "muted small", sizeText(file.size)), button);
    return item;
  };

  const show = (form, files) => {
    stateOf(form).files = files;
    const list = fieldOf(form).querySelector("ul");
    list.replaceChildren(...files.map((file) => renderFile(form, file)));
    list.hidden = files.length === 0;
    fieldOf(form).querySelector("[data-error]").textContent = "";
    fieldOf(form).querySelector("input").removeAttribute("aria-invalid");
  };

  const showRefusals = (form, texts) => {
    fieldOf(form).querySelector("[data-attach-refused]").textContent = texts.join(" ");
  };

  const problemOf = (file, chosen) => {
    if (file.size === 0) return "is empty";
    if (file.size > MAX_SIZE) return "is larger than 25 MiB";
    const total = chosen.reduce((sum, { size }) => sum + size, file.size);
    return chosen.length >= MAX_FILES || total > MAX_TOTAL_SIZE ? "does not fit: one message takes 20 files with 60 MiB in total" : "";
  };

  // A copy, because a repeated request must have the same bytes, also if the file on the disk has changed or is gone.
  const copyOf = async (file) => new File([await file.arrayBuffer()], file.name, { type: file.type });

  const take = async (form, offered) => {
    const files = [...stateOf(form).files];
    const refusals = [];
    for (const file of offered) {
      const problem = form.dataset.busy ? "came while the form was being sent" : problemOf(file, files);
      const copy = problem ? null : await copyOf(file).catch(() => null);
      if (copy) files.push(copy);
      else refusals.push(`“${file.name}” ${problem || "cannot be read"}. It was not attached.`);
    }
    showRefusals(form, refusals);
    if (refusals.length === offered.length) return;
    show(form, files);
    form.dispatchEvent(new Event("threefold:files", { bubbles: true }));
    if (form.matches("[data-attach-send]")) setTimeout(() => form.requestSubmit());
  };

  const inTurn = (form, step) => {
    const state = stateOf(form);
    return (state.ready = state.ready.then(step).catch(() => {}));
  };
  const add = (form, offered) => inTurn(form, () => take(form, offered));

  // The form in which something happened, or else the page's form for messages.
  const formFor = (target) => {
    const own = target.closest?.("form");
    if (fieldOf(own)) return own;
    if (target.closest?.("dialog, input[type=file]")) return null;
    return document.querySelector("form:not([data-attach-send]):has([data-attach])") || document.querySelector("form[data-attach-send]");
  };

  document.addEventListener("change", ({ target }) => {
    if (!target.matches?.("[data-attach] input[type=file]")) return;
    add(target.form, [...target.files]);
    target.value = "";
  });

  document.addEventListener("paste", (event) => {
    const { files, types } = event.clipboardData;
    const form = formFor(event.target);
    const isText = types.includes("text/html") && event.clipboardData.getData("text/plain").trim(); // office programs add a picture of it
    if (!form || !files.length || isText) return;
    event.preventDefault();
    const time = new Date().toLocaleString("sv").replaceAll(":", ".");
    add(form, [...files].map((file) => (file.name === "image.png" ? new File([file], `Screenshot ${time}.png`, { type: file.type }) : file)));
  });

  const markDropTarget = (form) => {
    for (const each of document.querySelectorAll("form:has([data-attach])")) each.classList.toggle("attach-over", each === form);
  };
  const dropTarget = (event) => (event.dataTransfer?.types.includes("Files") ? formFor(event.target) : null);
  document.addEventListener("dragover", (event) => {
    const form = dropTarget(event);
    if (form) event.preventDefault();
    markDropTarget(form);
  });
  document.addEventListener("dragleave", ({ relatedTarget }) => relatedTarget || markDropTarget(null));
  document.addEventListener("drop", (event) => {
    const form = dropTarget(event);
    markDropTarget(null);
    if (!form) return;
    event.preventDefault();
    add(form, [...event.dataTransfer.files]);
  });

  document.addEventListener("reset", ({ target: form }) => {
    if (!fieldOf(form)) return;
    show(form, []);
    if (!form.matches("[data-attach-send]")) showRefusals(form, []);
  });

  // The server makes no preview of a file that only claims to be a picture.
  const hidePreview = (picture) => picture.closest?.(".file-preview")?.setAttribute("hidden", "");
  document.addEventListener("error", ({ target }) => hidePreview(target), true);
  for (const picture of document.querySelectorAll(".file-preview img")) if (picture.complete && picture.currentSrc && !picture.naturalWidth) hidePreview(picture);

  threefold.attach = {
    // The chosen files, when all of them have been read.
    files: (form) => stateOf(form).ready.then(() => stateOf(form).files),
    current: (form) => stateOf(form).files,
    // Show files that were stored on this device. `files` may be a promise.
    restore: (form, files) => fieldOf(form) && inTurn(form, async () => show(form, [...(await files), ...stateOf(form).files])),
  };
})();

// The form for a telephone call: searches for the caller while the user types, and shows the caller's open issues.
// Without a connection the caller is entered in place, and the server looks for the number when it saves the call.
(() => {
  "use strict";
  const { device } = self.threefold;
  const form = document.getElementById("call");
  const [callers, issues, state, newCaller, newFields] = ["callers", "issues", "search-state", "new", "new-fields"].map((name) => document.getElementById(`call-${name}`));
  const search = form.elements.caller;
  const CONTACT = /^[0-9a-f-]{36}$/;
  let timer = null;
  let searching = Promise.resolve();
  let copied = null; // the field of the new caller that holds a copy of the search text

  const load = async (url) => {
    const response = await device.fetch(url, { signal: AbortSignal.timeout(8000) }).catch(() => null);
    return response?.ok && !response.redirected ? response.text().catch(() => null) : null;
  };
  const chosenContact = () => callers.querySelector(":checked")?.value;

  const chosenIssue = () => issues.querySelector(":checked")?.value ?? "";

  const noteChoices = () => {
    form.elements.about.disabled = Boolean(chosenIssue());
    form.elements.choices.value = `${form.querySelector("[name=contact_id]:checked")?.value ?? ""} ${chosenIssue()}`;
    const choice = { contact: chosenContact() ?? "", case: chosenIssue().split(":").slice(0, 2).join(":") };
    form.dispatchEvent(new CustomEvent("threefold:caller", { bubbles: true, detail: choice })); // for incident-scripts.js
  };

  // Select an earlier choice again, also if the list no longer has it or cannot be read.
  const chooseAgain = (list, name, value, text) => {
    let input = [...list.querySelectorAll("input")].find((each) => each.value === value);
    if (!input) {
      input = Object.assign(document.createElement("input"), { type: "radio", name, value });
      list.appendChild(Object.assign(document.createElement("label"), { className: "call-option" })).append(input, text);
    }
    input.checked = true;
  };

  const showCaller = async (issue = "") => {
    const contact = chosenContact();
    newFields.hidden = newFields.disabled = !newCaller.checked;
    issues.replaceChildren();
    if (issue) chooseAgain(issues, "case", issue, "The issue that you chose before");
    noteChoices();
    if (!contact) return;
    const html = await load(`/call/callers/${contact}/issues`);
    if (contact !== chosenContact()) return;
    if (html === null) issues.textContent = "The open issues cannot be read at the moment.";
    else issues.innerHTML = html; // rendered and escaped by this server
    if (issue) chooseAgain(issues, "case", issue, "The issue that you chose before");
    document.dispatchEvent(new Event("threefold:shown"));
  };

  // What was typed for the search need not be typed again for a new caller.
  const copySearch = () => {
    const text = search.value.trim();
    if (copied && copied.input.value === copied.text) copied.input.value = "";
    const input = form.elements[/^[\d\s+()./\p{Pd}\p{Cf}]+$/u.test(text) ? "phone" : text.includes("@") ? "email" : "full_name"];
    copied = input.value ? null : { input, text };
    if (copied) input.value = text;
  };

  const find = async ([contact = "", issue = ""] = []) => {
    timer = null;
    const text = search.value.trim();
    const html = text ? await load(`/call/callers?q=${encodeURIComponent(text)}`) : "";
    if (text !== search.value.trim()) return;
    callers.innerHTML = html?.trim() ?? ""; // rendered and escaped by this server
    const found = callers.querySelectorAll("input").length;
    newCaller.value = html === null || !text ? "unsearched" : "new";
    newCaller.checked = !found;
    const same = callers.querySelector("[data-same]");
    if (same) same.checked = true;
    if (contact === "new") newCaller.checked = true;
    else if (CONTACT.test(contact)) chooseAgain(callers, "contact_id", contact, "The caller that you chose before");
    if (html === null) state.textContent = "The search is not available. Enter the number: a known caller is recognised when the call is saved.";
    else state.textContent = text && !found ? "No contact matches." : "";
    showCaller(issue);
  };

  search.addEventListener("input", () => {
    copySearch();
    callers.querySelector(":checked")?.toggleAttribute("disabled", true); // it was chosen for another text
    newCaller.value = "unsearched";
    clearTimeout(timer);
    timer = setTimeout(() => (searching = find()), 150);
  });

  // Enter goes on to the subject, and chooses the caller if there is only one. The down arrow goes to the choices.
  search.addEventListener("keydown", async (event) => {
    if (event.key !== "Enter" && event.key !== "ArrowDown") return;
    event.preventDefault();
    if (event.key === "Enter") form.elements.subject.focus();
    clearTimeout(timer);
    await (timer ? find() : searching);
    const choices = callers.querySelectorAll("input");
    if (event.key === "ArrowDown") (choices[0] ?? newCaller).focus();
    if (choices.length && !chosenContact() && (event.key === "ArrowDown" || choices.length === 1)) choices[0].click();
  });

  form.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !event.target.matches("[name=contact_id], [name=case]")) return;
    event.preventDefault();
    form.elements.subject.focus();
  });
  form.addEventListener("change", ({ target, isTrusted }) => {
    if (!target.matches("[name=contact_id], [name=case]") || (!isTrusted && target === newCaller)) return;
    if (target.name === "contact_id") showCaller();
    else form.elements.priority.value = target.value.split(":")[2] ?? "3";
    noteChoices();
  });
  form.addEventListener("pointerup", ({ target }) => {
    const choice = !target.closest("a") && target.closest(".call-option")?.querySelector("input");
    if (choice) setTimeout(() => (choice === newCaller ? form.elements.phone : form.elements.subject).focus({ preventScroll: true }));
  });

  // A draft or a rejected call has filled in the fields: show its caller and its issue again.
  const restore = () => {
    const choices = form.elements.choices.value.split(" ");
    if (!search.value) return showCaller();
    const input = [...newFields.elements].find(({ value }) => value === search.value.trim());
    copied = input ? { input, text: input.value } : null;
    if (CONTACT.test(choices[0])) {
      chooseAgain(callers, "contact_id", choices[0], "The caller that you chose before");
      showCaller(choices[1]);
    }
    searching = find(choices);
  };
  form.addEventListener("threefold:restored", restore);
  form.addEventListener("reset", () => {
    for (const part of [callers, issues, state]) part.replaceChildren();
    newCaller.value = "unsearched";
    form.elements.choices.value = "";
    copied = null;
    setTimeout(restore);
  });
})();

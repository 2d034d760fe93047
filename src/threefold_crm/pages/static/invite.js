// Forms that create an invitation. The link replaces the form, and is removed when the dialog is closed.
(() => {
  "use strict";
  const { device, edge } = self.threefold;

  const showFieldErrors = (form, fields = {}) => {
    for (const fieldError of form.querySelectorAll("[data-error]")) {
      const text = fields[fieldError.dataset.error] || "";
      fieldError.textContent = text && text[0].toUpperCase() + text.slice(1);
      const input = form.elements[fieldError.dataset.error];
      if (text) input?.setAttribute?.("aria-invalid", "true");
      else input?.removeAttribute?.("aria-invalid");
    }
    form.querySelector("[aria-invalid]")?.focus();
  };
  // Show an error in the dialog, because the dialog covers the rest of the page.
  const showFormError = (form, text) => {
    let formError = form.querySelector("[data-invite-wrong]");
    if (!formError) {
      formError = edge.element("p", "form-error small");
      formError.dataset.inviteWrong = "";
      formError.setAttribute("role", "alert");
      form.prepend(formError);
    }
    formError.textContent = text;
    formError.hidden = !text;
  };

  const showInvitation = (form, invitation) => {
    const panel = form.parentElement.querySelector("[data-invited]");
    panel.querySelector("[data-invited-who]").textContent = `${invitation.user.name} is invited.`;
    panel.querySelector("[data-invited-until]").replaceChildren(edge.time(invitation.expires_at, "full"));
    panel.querySelector("[data-invited-link]").value = invitation.url;
    form.hidden = true;
    panel.hidden = false;
    edge.refreshTimes();
    panel.querySelector("[data-invited-link]").focus();
    panel.querySelector("[data-invited-link]").select();
  };

  document.addEventListener("submit", (event) => {
    const form = event.target.closest?.("form[data-invite]");
    if (!form) return;
    event.preventDefault();
    const values = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]).filter(([, value]) => value));
    const submitButton = form.querySelector("[type=submit]");
    showFieldErrors(form);
    showFormError(form, "");
    submitButton.disabled = true;
    device
      .post("/connect/invitations", values)
      .then((invitation) => {
        showInvitation(form, invitation);
        document.dispatchEvent(new Event("threefold:invited"));
      })
      .catch((error) => {
        showFormError(form, edge.errorMessage(error));
        showFieldErrors(form, error.problem?.fields);
      })
      .finally(() => (submitButton.disabled = false));
  });

  document.addEventListener("close", ({ target }) => {
    const form = target.querySelector?.("form[data-invite]");
    if (!form) return;
    target.querySelector("[data-invited-link]").value = "";
    target.querySelector("[data-invited]").hidden = true;
    form.hidden = false;
    form.reset();
    showFieldErrors(form);
    showFormError(form, "");
  }, true);
})();

// Accepts an invitation: creates a key for this device, and a passkey or a password for a new user.
(() => {
  "use strict";
  const { device, passkeys, errorMessage, outage } = self.threefold;
  const byId = (id) => document.getElementById(id);
  const form = byId("join");
  let token = location.hash.slice(1);
  let key = null;
  let retryTimer = null;
  const RETRY_MS = 10000; // the server limits these requests

  const showSection = (id) => {
    for (const name of ["join-wait", "join-later", "join-no", "join"]) byId(name).hidden = name !== id;
  };
  const showFormError = (text, field = "") => {
    byId("join-error").hidden = !text;
    byId("join-error").firstElementChild.textContent = text;
    for (const fieldError of form.querySelectorAll("[data-error]")) fieldError.textContent = "";
    if (text && field) form.elements[field]?.focus();
  };

  const loadInvitation = async () => {
    clearTimeout(retryTimer);
    if (byId("join-later").hidden) showSection("join-wait");
    history.replaceState(null, "", "/join"); // the token is a secret: remove it from the history and the address bar
    if (!token) return showInvitationError("The invitation code is missing: the link must end with # and a long code.");
    if (!self.isSecureContext || !navigator.serviceWorker || !self.indexedDB) return showInvitationError("This browser cannot save the data that this page needs. Use a normal window of an up-to-date browser.");
    try {
      const invitation = await device.post("/connect/invitation", { token }, (key ||= await device.generateKey()));
      form.querySelector("[data-name]").textContent = invitation.name.split(" ")[0];
      form.querySelector("[data-email]").textContent = invitation.email;
      form.querySelector("[data-role]").textContent = invitation.role;
      form.querySelector("[data-expires]").textContent = new Date(invitation.expires_at).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
      form.elements.device.value ||= self.threefold.deviceName();
      byId("join-known").hidden = !invitation.methods?.length;
      if (!passkeys.available()) {
        form.querySelector("[data-how='passkey']").hidden = true;
        byId("join-password").open = true;
      }
      showSection("join");
    } catch (error) {
      if (!(error.status >= 500 || error.status === 429 || error instanceof TypeError)) return showInvitationError(errorMessage(error));
      showSection("join-later"); // the link may be good
      retryTimer = setTimeout(loadInvitation, RETRY_MS);
      outage.check();
    }
  };

  const showInvitationError = (text) => {
    byId("join-why").textContent = text;
    showSection("join-no");
  };

  const acceptInvitation = async (method) => {
    const requestBody = { token, device: form.elements.device.value.trim() };
    if (method === "passkey") requestBody.registration = await passkeys.create(await device.post("/connect/enrol/options", { token }, key));
    if (method === "password") requestBody.password = form.elements.password.value;
    const session = await device.post("/connect/enrol", requestBody, key);
    await self.threefold.store.put("notes", session.user.id, "user"); // first, so that the outbox of an earlier user is not sent
    await device.saveKey(key);
    await self.threefold.navigateWhenReady(session.home);
  };

  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const method = event.submitter?.dataset.how || (byId("join-known").hidden ? "passkey" : "known");
    showFormError("");
    if (method === "password" && form.elements.password.value.length < 12) return showFormError("The password needs at least 12 characters.", "password");
    form.setAttribute("aria-busy", "true");
    for (const button of form.querySelectorAll("button")) button.disabled = true;
    try {
      await outage.during(() => acceptInvitation(method));
    } catch (error) {
      const fields = error.problem?.fields || {};
      showFormError(error.outage ? "The registration did not finish. The notice above says why." : passkeys.errorMessage(error), Object.keys(fields)[0]);
      for (const fieldError of form.querySelectorAll("[data-error]"))
        fieldError.textContent = fields[fieldError.dataset.error] || "";
      if ([404, 410].includes(error.status)) showInvitationError(errorMessage(error));
    } finally {
      form.removeAttribute("aria-busy");
      for (const button of form.querySelectorAll("button")) button.disabled = false;
    }
  });

  // Enter would press the form's first button, which is the one for a passkey.
  form.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.isComposing || !event.target.matches("input")) return;
    event.preventDefault();
    const isKnown = !byId("join-known").hidden;
    const usesPassword = event.target === form.elements.password || (!isKnown && byId("join-password").open);
    const method = usesPassword ? "password" : isKnown ? "known" : "passkey";
    form.querySelector(`[data-how="${method}"]`).click();
  });

  byId("join-paste").addEventListener("submit", (event) => {
    event.preventDefault();
    token = self.threefold.extractToken(event.target.elements.link.value);
    loadInvitation();
  });

  addEventListener("hashchange", () => {
    if (location.hash.length < 2) return;
    token = location.hash.slice(1);
    loadInvitation();
  });

  document.addEventListener("threefold:outage-over", () => (byId("join-later").hidden ? showFormError("") : loadInvitation()));

  loadInvitation();
})();

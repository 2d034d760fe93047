// Signs in on a registered device. On an unregistered device it shows how to register.
(() => {
  "use strict";
  const { device, passkeys, errorMessage, outage, store } = self.threefold;
  const byId = (id) => document.getElementById(id);
  const returnUrl = new URLSearchParams(location.search).get("to") || "";

  const showError = (text) => {
    byId("signin-error").hidden = !text;
    byId("signin-error").firstElementChild.textContent = text;
  };
  const showUnknownDevice = (text) => {
    byId("signin").hidden = true;
    byId("signin-unknown").hidden = false;
    if (text) byId("signin-why").textContent = text;
  };
  const completeSignIn = async (session) => {
    await store.put("notes", session.user.id, "user");
    await self.threefold.navigateWhenReady(returnUrl || session.home);
  };

  const signIn = async (authenticate) => {
    showError("");
    const buttons = byId("signin").querySelectorAll("button");
    for (const button of buttons) button.disabled = true;
    try {
      await completeSignIn(await outage.during(authenticate));
    } catch (error) {
      if (String(error.problem?.type).endsWith(":unknown-device")) showUnknownDevice("The registration of this device was revoked. You need a new invitation to register it again.");
      else if (error.outage) showError("You are not signed in. The notice above says why.");
      else showError(error.problem ? errorMessage(error) : passkeys.errorMessage(error));
    } finally {
      for (const button of buttons) button.disabled = false;
    }
  };

  byId("signin-passkey").addEventListener("click", () =>
    signIn(async () => {
      const assertion = await passkeys.get(await device.post("/connect/signin/options"));
      return device.post("/connect/signin", { assertion });
    }),
  );
  byId("signin-password").addEventListener("submit", (event) => {
    event.preventDefault();
    const { email, password } = event.target.elements;
    signIn(() => device.post("/connect/signin", { email: email.value.trim(), password: password.value }));
  });
  byId("signin-link").addEventListener("submit", (event) => {
    event.preventDefault();
    location.assign(`/join#${self.threefold.extractToken(event.target.elements.link.value)}`);
  });

  document.addEventListener("threefold:outage-over", () => showError(""));

  const start = async () => {
    if (!(await device.key())) return showUnknownDevice();
    byId("signin").hidden = false;
    if (!passkeys.available()) {
      byId("signin-passkey").hidden = true;
      byId("signin-other").open = true;
    }
  };
  start().catch((error) => showUnknownDevice(`This browser cannot store data for this page (${error.message}). Use a normal window.`));
})();

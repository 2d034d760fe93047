// Signs in on a registered device. On an unregistered device it shows how to register.
// At an emergency desk, signing in also registers a device again whose browser has deleted its key.
(() => {
  "use strict";
  const { device, passkeys, errorMessage, outage, store } = self.threefold;
  const byId = (id) => document.getElementById(id);
  const returnUrl = new URLSearchParams(location.search).get("to") || "";
  const isDesk = "desk" in byId("signin").dataset;
  const isUnknownDevice = (error) => String(error.problem?.type).endsWith(":unknown-device");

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

  // `credentials(path, key)` returns the body for that endpoint: a passkey's answer, or the address and the password.
  const registerAgain = async (credentials) => {
    const key = await device.generateKey();
    const requestBody = { device: self.threefold.deviceName(), ...(await credentials("/connect/reenrol", key)) };
    const session = await device.post("/connect/reenrol", requestBody, key);
    await store.put("notes", session.user.id, "user"); // first, so that the outbox of an earlier user is not sent
    await device.saveKey(key);
    return session;
  };
  const authenticate = async (credentials) => {
    if (isDesk && !(await device.key())) return registerAgain(credentials);
    try {
      return await device.post("/connect/signin", await credentials("/connect/signin"));
    } catch (error) {
      if (isDesk && isUnknownDevice(error)) return registerAgain(credentials); // the desk refuses a revoked device there too
      throw error;
    }
  };

  const signIn = async (credentials) => {
    showError("");
    const buttons = byId("signin").querySelectorAll("button");
    for (const button of buttons) button.disabled = true;
    try {
      await completeSignIn(await outage.during(() => authenticate(credentials)));
    } catch (error) {
      if (isUnknownDevice(error)) showUnknownDevice(isDesk ? errorMessage(error) : "The registration of this device was revoked. You need a new invitation to register it again.");
      else if (error.outage) showError("You are not signed in. The notice above says why.");
      else showError(error.problem ? errorMessage(error) : passkeys.errorMessage(error));
    } finally {
      for (const button of buttons) button.disabled = false;
    }
  };

  byId("signin-passkey").addEventListener("click", () =>
    signIn(async (path, key) => ({ assertion: await passkeys.get(await device.post(`${path}/options`, {}, key)) })),
  );
  byId("signin-password").addEventListener("submit", (event) => {
    event.preventDefault();
    const { email, password } = event.target.elements;
    signIn(() => ({ email: email.value.trim(), password: password.value }));
  });
  byId("signin-help")?.addEventListener("click", () => showUnknownDevice());
  byId("signin-link").addEventListener("submit", (event) => {
    event.preventDefault();
    location.assign(`/join#${self.threefold.extractToken(event.target.elements.link.value)}`);
  });

  document.addEventListener("threefold:outage-over", () => showError(""));

  const start = async () => {
    if (!(await device.key())) {
      if (!isDesk) return showUnknownDevice();
      byId("signin-lead").textContent = "If you have used the desk before, sign in as you did then. That registers this device again.";
    }
    byId("signin").hidden = false;
    if (!passkeys.available()) {
      byId("signin-passkey").hidden = true;
      byId("signin-other").open = true;
    }
  };
  start().catch((error) => showUnknownDevice(`This browser cannot store data for this page (${error.message}). Use a normal window.`));
})();

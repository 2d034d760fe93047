// The user's devices, passkeys, password and sessions, loaded from /connect and changed there.
(() => {
  "use strict";
  const { device, passkeys, errorMessage } = self.threefold;
  const toast = (text, bad = false) => self.threefold.toast(text, { bad });
  const page = document.querySelector("[data-me]");
  const byData = (name) => page.querySelector(`[data-${name}]`);

  const element = (tag, className = "", text = "") => Object.assign(document.createElement(tag), { className, textContent: text });
  const time = (timestamp) => {
    const node = element("time");
    node.dateTime = timestamp;
    node.dataset.when = "ago";
    return node;
  };
  const button = (text, action, className = "") => {
    const node = element("button", `button small ${className}`, text);
    node.type = "button";
    node.addEventListener("click", () => runAction(action, node));
    return node;
  };
  const runAction = async (action, control = null) => {
    if (control) control.disabled = true;
    try {
      await action();
    } catch (error) {
      toast(error.problem ? errorMessage(error) : passkeys.errorMessage(error), true);
    } finally {
      if (control) control.disabled = false;
    }
  };
  const listItem = (title, detail, badges, buttons) => {
    const item = element("li");
    const content = element("div", "grow");
    const header = element("div", "row");
    header.append(element("span", "strong", title), ...badges.map(([text, tone]) => element("span", `badge tone-${tone}`, text)));
    const detailLine = element("div", "muted small");
    detailLine.append(...detail);
    content.append(header, detailLine);
    const actions = element("div", "row");
    actions.append(...buttons);
    item.append(content, actions);
    return item;
  };
  const fillList = (name, items, emptyText) => {
    byData(name).replaceChildren(...(items.length ? items : [element("li", "muted", emptyText)]));
    document.dispatchEvent(new Event("threefold:shown"));
  };
  const get = async (url) => {
    const response = await device.fetch(url, { headers: { Accept: "application/json" } });
    const responseBody = await response.json().catch(() => ({}));
    if (!response.ok)
      throw Object.assign(new Error(`the server answered ${response.status}`), { problem: responseBody });
    return responseBody;
  };

  const loadDevices = async () => {
    const devices = (await get("/connect/devices")).devices;
    fillList("devices", devices.map((userDevice) => {
      const revoked = Boolean(userDevice.revoked_at);
      const detail = revoked ? ["Revoked ", time(userDevice.revoked_at)] : ["Registered ", time(userDevice.enrolled_at), ...(userDevice.seen_at ? [", last used ", time(userDevice.seen_at)] : [])];
      const badges = [
        ...(userDevice.this ? [["This device", "accent"]] : []), ...(revoked ? [["Revoked", "red"]] : []),
      ];
      const rename = button("Rename", async () => {
        const name = prompt("Name of the device", userDevice.name)?.trim();
        if (!name) return;
        await device.post(`/connect/devices/${userDevice.id}/name`, { name });
        await loadDevices();
      }, "plain");
      const revoke = button("Revoke", async () => {
        const question = userDevice.this ? "Revoke this device? You are signed out immediately and need a new invitation to use it again." : `Revoke “${userDevice.name}”? It is signed out immediately.`;
        if (!confirm(question)) return;
        await device.post(`/connect/devices/${userDevice.id}/revoke`);
        if (userDevice.this) location.assign("/signin");
        else await loadDevices();
      }, "plain danger");
      return listItem(userDevice.name, detail, badges, revoked ? [] : [rename, revoke]);
    }), "No devices.");
  };

  const loadPasskeys = async () => {
    const userPasskeys = (await get("/connect/passkeys")).passkeys;
    fillList("passkeys", userPasskeys.map((passkey) => {
      const detail = [
        "Created ", time(passkey.created_at), ...(passkey.used_at ? [", last used ", time(passkey.used_at)] : []),
      ];
      const remove = button("Remove", async () => {
        if (!confirm(`Remove the passkey “${passkey.name}”?`)) return;
        await device.post(`/connect/passkeys/${passkey.id}/remove`);
        await loadPasskeys();
      }, "plain danger");
      return listItem(passkey.name, detail, passkey.backed_up ? [["Synchronised", "grey"]] : [], [remove]);
    }), "No passkeys. You sign in with your password.");
  };

  const loadPasswordStatus = async () => {
    const password = await get("/connect/password");
    byData("current").hidden = !password.set;
    byData("current").querySelector("input").required = password.set;
    byData("password-state").textContent = password.set ? "Changing your password signs you out on all other devices." : "You have no password. A passkey is safer; set a password only as a backup.";
  };

  const loadSessions = async () => {
    const sessions = (await get("/connect/sessions")).sessions;
    fillList("sessions", sessions.map((session) => {
      const methodText =
        { password: "With a password, ", passkey: "With a passkey, " }[session.how] || "Since registration, ";
      const detail = [
        methodText, time(session.created_at), ...(session.seen_at ? [", last seen ", time(session.seen_at)] : []),
      ];
      const signOut = button("Sign out", async () => {
        await device.post(`/connect/sessions/${session.id}/end`);
        if (session.this) location.assign("/signin");
        else await loadSessions();
      }, "plain");
      return listItem(session.device, detail, session.this ? [["This session", "accent"]] : [], [signOut]);
    }), "No sessions.");
  };

  byData("invite").addEventListener("click", ({ currentTarget }) =>
    runAction(async () => {
      const invitation = await device.post("/connect/devices/invitation");
      byData("invited").hidden = false;
      const input = byData("invited").querySelector("input");
      input.value = invitation.url;
      input.select();
    }, currentTarget));

  page.querySelector("[data-copy]").addEventListener("click", () =>
    runAction(async () => {
      await navigator.clipboard.writeText(document.getElementById("invitation").value);
      toast("Copied");
    }));

  byData("add-passkey").addEventListener("click", ({ currentTarget }) =>
    runAction(async () => {
      const registration = await passkeys.create(await device.post("/connect/passkeys/options"));
      await device.post("/connect/passkeys", { name: `Passkey of ${new Date().toLocaleDateString()}`, registration });
      await loadPasskeys();
      toast("Passkey added");
    }, currentTarget));

  byData("password").addEventListener("submit", (event) => {
    event.preventDefault();
    const form = event.target;
    runAction(async () => {
      for (const fieldError of form.querySelectorAll("[data-error]")) fieldError.textContent = "";
      const requestBody = { new: form.elements.new.value };
      if (!byData("current").hidden) requestBody.current = form.elements.current.value;
      try {
        await device.post("/connect/password", requestBody);
      } catch (error) {
        for (const fieldError of form.querySelectorAll("[data-error]")) fieldError.textContent = error.problem?.fields?.[fieldError.dataset.error] || "";
        throw error;
      }
      form.reset();
      toast("Password saved");
      await Promise.all([loadPasswordStatus(), loadSessions()]);
    });
  });

  for (const load of [loadDevices, loadPasskeys, loadPasswordStatus, loadSessions]) runAction(load);
})();

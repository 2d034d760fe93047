// Users' devices and invitations, loaded from /connect and changed there.
(() => {
  "use strict";
  const { device, edge, toast } = self.threefold;
  const { badge, time } = edge;
  const plural = (count, word) => `${count} ${word}${count === 1 ? "" : "s"}`;

  const loadDevices = (list) => {
    const user = list.dataset.personDevices;
    const revokeHandler = (userDevice) => async () => {
      if (!(await edge.confirmAction(`“${userDevice.name}” is signed out immediately and needs a new invitation.`)))
        return;
      await device.post(`/connect/people/${user}/devices/${userDevice.id}/revoke`);
      toast(`“${userDevice.name}” was revoked.`);
      await loadDevices(list);
    };
    const loadItems = async () =>
      (await edge.get(`/connect/people/${user}/devices`)).devices.map((userDevice) => {
        if (userDevice.revoked_at)
          return edge.listItem(userDevice.name, ["Revoked ", time(userDevice.revoked_at)], [badge("Revoked", "red")]);
        const detail = ["Registered ", time(userDevice.enrolled_at), ...(userDevice.seen_at ? [", last used ", time(userDevice.seen_at)] : [])];
        return edge.listItem(userDevice.name, detail, userDevice.this ? [badge("This device", "accent")] : [], [edge.button("Revoke", userDevice.name, revokeHandler(userDevice))]);
      });
    return edge.fillList(list, loadItems, "No devices yet.");
  };

  const loadInvitations = (list) => {
    const loadItems = async () =>
      (await edge.get("/connect/invitations")).invitations
        .filter((invitation) => invitation.state === "open")
        .map((invitation) => {
          const withdraw = edge.button("Withdraw", `the invitation of ${invitation.name}`, async () => {
            await device.post(`/connect/invitations/${invitation.id}/withdraw`);
            toast("Invitation withdrawn. Its link no longer works.");
            await loadInvitations(list);
          });
          return edge.listItem(invitation.name, [`${invitation.email}, created `, time(invitation.made_at), ", until ", time(invitation.expires_at, "full")], [badge(invitation.role[0].toUpperCase() + invitation.role.slice(1))], [withdraw]);
        });
    return edge.fillList(list, loadItems, "No open invitations.");
  };

  const loadActivity = async () => {
    const cells = (name) => document.querySelectorAll(`[data-${name}-of]`);
    const responseBody = await edge.get("/connect/people").catch(() => ({ people: [] }));
    const peopleById = new Map(responseBody.people.map((person) => [person.id, person]));
    for (const cell of cells("devices")) cell.textContent = peopleById.get(cell.dataset.devicesOf)?.devices ?? "–";
    for (const cell of cells("seen")) {
      const seenAt = peopleById.get(cell.dataset.seenOf)?.seen_at;
      cell.replaceChildren(seenAt ? time(seenAt) : edge.element("span", "muted", "never"));
    }
    edge.refreshTimes();
  };

  const revokeAllButton = document.querySelector("[data-revoke-all]");
  revokeAllButton?.addEventListener("click", () =>
    edge.runAction(async () => {
      if (!(await edge.confirmAction(`All devices of ${revokeAllButton.dataset.name} are signed out immediately, and open invitations are withdrawn.`))) return;
      const revoked = await device.post(`/connect/people/${revokeAllButton.dataset.revokeAll}/revoke`);
      toast(`${plural(revoked.devices, "device")} revoked, ${plural(revoked.sessions, "session")} ended.`);
      await loadLists();
    }, revokeAllButton));

  const loadLists = () =>
    Promise.all([
      ...[...document.querySelectorAll("[data-person-devices]")].map(loadDevices),
      ...[...document.querySelectorAll("[data-invitations]")].map(loadInvitations),
    ]);
  document.addEventListener("threefold:invited", loadLists);
  loadLists();
  if (document.querySelector("[data-seen-of]")) loadActivity();
})();

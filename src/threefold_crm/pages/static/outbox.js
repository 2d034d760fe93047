// The outbox: writes that could not be sent are stored on this device and sent again. Shared by pages and the service
// worker. Sending twice is safe: each write has its own Idempotency-Key, which the server stores with the result. A
// rejected write waits until the user edits or discards it, and does not block the others. Those are sent in the order in
// which they were written.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const { store, device } = threefold;
  const channel = new BroadcastChannel("threefold-outbox");
  const MAX_WAIT_MS = 5 * 60 * 1000;
  const MAX_CONFLICTS = 8;
  const MAX_BLOCKING_FAILURES = 3; // a write that the server cannot process must not hold back the later ones forever

  // Whether the server, or a proxy before it, says that it is unavailable. Some proxies have codes of their own.
  const isAway = ({ status }) => status >= 502;

  const notifyChanged = () => {
    channel.postMessage("changed");
    self.dispatchEvent(new Event("threefold:outbox"));
  };
  channel.onmessage = () => self.dispatchEvent(new Event("threefold:outbox"));

  // The writes of the device's current user. Those of an earlier user are neither shown nor sent until that user returns.
  const all = async () => {
    const user = await store.get("notes", "user");
    return (await store.all("outbox")).filter((entry) => !entry.user || entry.user === user).sort((a, b) => a.at - b.at);
  };

  const blocksLater = ({ state, failures = 0 }) => state === "pending" && failures < MAX_BLOCKING_FAILURES;

  // The writes that may be sent next: the pending ones, up to the first for which the later ones wait.
  const sendable = (entries) => {
    const pending = entries.filter(({ state }) => state === "pending");
    const blocking = pending.findIndex(blocksLater);
    return blocking < 0 ? pending : pending.slice(0, blocking + 1);
  };

  const add = async (entry) => {
    const latest = (await all()).at(-1)?.at ?? 0;
    const at = Math.max(Date.now(), latest + 1); // the device's clock may have been set back
    await store.put("outbox", { state: "pending", at, tries: 0, next: 0, problem: null, ...entry });
    notifyChanged();
    const registration = await self.navigator.serviceWorker?.getRegistration?.();
    await registration?.sync?.register("outbox").catch(() => {}); // without Background Sync, the page's timer sends
  };

  const discard = async (key) => {
    await store.remove("outbox", key);
    notifyChanged();
  };

  // Each attempt must have the same bytes, because the server compares them for one Idempotency-Key. FormData would get
  // a new random boundary each time, so the boundary is derived from the key.
  const encodeBody = (key, fields) => {
    if (!fields.some(([, value]) => value instanceof Blob)) return new URLSearchParams(fields);
    const boundary = `threefold-${key}`.toLowerCase(); // a Blob changes its type to lower case
    const quoted = (text) => `"${text.replace(/["\\\r\n]/g, "_")}"`;
    const parts = fields.flatMap(([name, value]) => {
      const file = value instanceof Blob ? `; filename=${quoted(value.name || "file")}\r\nContent-Type: ${value.type || "application/octet-stream"}` : "";
      return [`--${boundary}\r\nContent-Disposition: form-data; name=${quoted(name)}${file}\r\n\r\n`, value, "\r\n"];
    });
    return new Blob([...parts, `--${boundary}--\r\n`], { type: `multipart/form-data; boundary=${boundary}` });
  };

  // Send one write. Returns {outcome: "done" | "refused" | "conflict" | "later" | "away" | "signed-out", ...}.
  const write = async ({ key, url, fields }) => {
    let response = null;
    try {
      const headers = { "Idempotency-Key": key, Accept: "application/json", "X-Outbox": "1" };
      response = await device.fetch(url, { method: "POST", headers, body: encodeBody(key, fields) });
    } catch {
      return { outcome: "away", wait: 0 };
    }
    const responseBody = await response.json().catch(() => null);
    const wait = (Number(response.headers.get("Retry-After")) || 0) * 1000;
    if (response.ok && !response.redirected && responseBody) return { outcome: "done", responseBody, deferred: response.status === 202 };
    const unknownDevice = response.status === 403 && String(responseBody?.type).endsWith(":unknown-device"); // the device may be registered again
    if (response.redirected || response.status === 401 || unknownDevice)
      return { outcome: "signed-out", problem: responseBody };
    if (isAway(response)) return { outcome: "away", wait, problem: responseBody };
    const inProgress = response.status === 409 && wait > 0; // an earlier attempt waits for its commit
    if (response.status >= 500) return { outcome: "later", failed: true, wait, problem: responseBody };
    if (inProgress || [408, 425, 429].includes(response.status)) return { outcome: "later", wait, problem: responseBody };
    if (response.status === 409) return { outcome: "conflict", failed: true, wait, problem: responseBody };
    if (response.ok) return { outcome: "later", wait }; // not this server: for example the login page of a Wi-Fi network
    const detail = response.status === 413 ? "this is too large for the server" : `the server answered ${response.status}`; // from a proxy
    return { outcome: "refused", problem: responseBody || { detail } };
  };

  const withBackoff = (entry, { wait = 0, problem = null, failed = false }) => {
    const failures = (entry.failures ?? 0) + Number(failed);
    const tries = entry.tries + 1;
    const backoff = Math.min(2000 * 2 ** Math.min(tries, 10), MAX_WAIT_MS) * (0.75 + Math.random() / 2);
    return { ...entry, tries, failures, next: Date.now() + Math.max(wait, backoff), problem };
  };

  const sendOne = async (entry) => {
    const result = await write(entry);
    const stored = await store.get("outbox", entry.key);
    if (!stored) return result; // the user has discarded it
    if (result.outcome === "done") await store.remove("outbox", entry.key);
    else if (result.outcome === "refused" || (result.outcome === "conflict" && stored.tries >= MAX_CONFLICTS))
      await store.put("outbox", { ...stored, state: "refused", problem: result.problem });
    else await store.put("outbox", withBackoff(stored, result));
    notifyChanged();
    return result;
  };

  // Send all due writes, oldest first. A lock allows one tab or worker at a time. `force`: ignore the retry times.
  const send = ({ force = false } = {}) =>
    self.navigator.locks.request("threefold-outbox", { ifAvailable: true }, async (lock) => {
      if (!lock) return 0;
      let sent = 0;
      const tried = new Set();
      const isDue = ({ key, next }) => !tried.has(key) && (force || sent > 0 || next <= Date.now());
      for (;;) {
        const entry = sendable(await all()).find(isDue);
        if (!entry) break;
        tried.add(entry.key);
        const { outcome, responseBody } = await sendOne(entry);
        if (outcome === "done") {
          sent += 1;
          self.dispatchEvent(new CustomEvent("threefold:sent", { detail: { entry, responseBody } }));
        }
        if (outcome === "away" || outcome === "signed-out") break; // the other writes would fail in the same way
      }
      return sent;
    });

  threefold.outbox = { all, add, discard, write, send, notifyChanged, blocksLater, sendable, isAway };
})();

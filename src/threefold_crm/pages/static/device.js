// The device's key and its proofs (DPoP, RFC 9449). The private key is not extractable: scripts can sign with it but
// cannot read it. Shared by pages and the service worker.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const { store } = threefold;
  const ALGORITHM = { name: "ECDSA", namedCurve: "P-256" };
  let skew = null; // seconds to add to the device's clock

  const base64url = (bytes) => {
    let text = "";
    for (const byte of new Uint8Array(bytes)) text += String.fromCharCode(byte);
    return btoa(text).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  };
  const encodeJson = (value) => base64url(new TextEncoder().encode(JSON.stringify(value)));

  const generateKey = async () => {
    const pair = await crypto.subtle.generateKey(ALGORITHM, false, ["sign", "verify"]);
    const { kty, crv, x, y } = await crypto.subtle.exportKey("jwk", pair.publicKey);
    return { privateKey: pair.privateKey, jwk: { kty, crv, x, y } };
  };

  // {privateKey, jwk}. Read for each request, because another tab may have registered a new key, and the service worker
  // runs longer than the pages.
  const loadKey = async () => (await store.get("notes", "device")) || null;
  const saveKey = (deviceKey) => store.put("notes", deviceKey, "device");
  const deleteKey = () => store.remove("notes", "device");

  const createProof = async (method, requestUrl, key) => {
    skew ??= (await store.get("notes", "skew")) || 0;
    const url = new URL(requestUrl, self.location.href);
    const header = encodeJson({ typ: "dpop+jwt", alg: "ES256", jwk: key.jwk });
    const claims = encodeJson({
      htm: method,
      htu: url.origin + url.pathname,
      iat: Math.floor(Date.now() / 1000) + skew,
      jti: base64url(crypto.getRandomValues(new Uint8Array(18))),
    });
    const signingInput = new TextEncoder().encode(`${header}.${claims}`);
    const signature = await crypto.subtle.sign({ name: "ECDSA", hash: "SHA-256" }, key.privateKey, signingInput);
    return `${header}.${claims}.${base64url(signature)}`;
  };

  // Whether the server rejected the proof. The device's clock may be wrong, so correct it; the caller tries again once.
  const handleRejectedProof = async (response) => {
    if (response.status !== 401) return false;
    const problem = await response.clone().json().catch(() => null);
    if (!String(problem?.type).endsWith(":proof")) return false;
    const serverTime = problem.now ?? response.headers.get("Date");
    const now = typeof serverTime === "number" ? serverTime : Date.parse(serverTime) / 1000;
    if (Number.isFinite(now)) {
      const offset = Math.round(now - Date.now() / 1000);
      skew = Math.abs(offset) > 30 ? offset : 0;
      await store.put("notes", skew, "skew");
    }
    return true;
  };

  // fetch with a proof signed by `key` (default: this device's key). `buildRequest` is called for each attempt.
  const send = async (buildRequest, key = null) => {
    const signer = key || (await loadKey());
    if (!signer) return fetch(buildRequest());
    const attempt = async () => {
      const request = buildRequest();
      request.headers.set("DPoP", await createProof(request.method, request.url, signer));
      return fetch(request);
    };
    const response = await attempt();
    return (await handleRejectedProof(response)) ? attempt() : response;
  };

  const signedFetch = (url, options = {}, key = null) =>
    send(() => new Request(new URL(url, self.location.href), { credentials: "same-origin", ...options }), key);

  // Errors of the server and of the protocol are written for operators and API clients. Only the employees' pages show
  // them; all other pages show a plain text. pages/assembly.py does the same for error pages.
  const TECHNICAL = /idempotency|dpop|proof|database|header|json|[0-9a-f]{8}-[0-9a-f]{4}-/i;
  threefold.problemForReader = (problem, status = problem?.status) => {
    if (self.document?.querySelector(".frame-staff")) return problem ?? {};
    const kind = String(problem?.type).split(":").pop();
    const plain = (detail, hint) => ({ ...problem, detail, hint, fields: {} });
    if (kind === "read-only") return plain(problem.detail, "please try again later");
    if (kind === "not-saved") return plain("we could not confirm that this was saved", "please check in a moment");
    if (status >= 500) return plain("the system is not available at the moment", "please try again later");
    if (!problem?.detail || TECHNICAL.test(`${problem.detail} ${problem.hint}`)) return plain("this did not work", "please reload the page and try again");
    return problem;
  };

  const post = async (url, body = {}, key = null) => {
    const headers = { "Content-Type": "application/json", Accept: "application/json" };
    const endWatch = threefold.waiting?.watch(null, { short: true });
    const response = await signedFetch(url, { method: "POST", headers, body: JSON.stringify(body) }, key).finally(endWatch);
    const responseBody = response.status === 204 ? {} : await response.json().catch(() => ({}));
    if (!response.ok) throw Object.assign(new Error(responseBody.detail || responseBody.title || `the server answered ${response.status}`), { status: response.status, problem: responseBody });
    return responseBody;
  };

  threefold.device = { generateKey, key: loadKey, saveKey, deleteKey, send, fetch: signedFetch, post, base64url };
})();

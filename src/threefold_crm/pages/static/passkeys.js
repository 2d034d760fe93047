// Converts WebAuthn options and responses from and to JSON, also in browsers without the built-in methods.
// Also has the helpers that the account pages share: error messages, device names, invitation tokens, navigation.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  const { base64url } = threefold.device;

  const decodeBase64url = (text) => Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (char) => char.charCodeAt(0));
  const decodeCredentials = (list = []) => list.map((entry) => ({ ...entry, id: decodeBase64url(entry.id) }));

  const parseCreationOptions = (options) =>
    PublicKeyCredential.parseCreationOptionsFromJSON?.(options) ?? {
      ...options,
      challenge: decodeBase64url(options.challenge),
      user: { ...options.user, id: decodeBase64url(options.user.id) },
      excludeCredentials: decodeCredentials(options.excludeCredentials),
    };

  const parseRequestOptions = (options) =>
    PublicKeyCredential.parseRequestOptionsFromJSON?.(options) ?? {
      ...options,
      challenge: decodeBase64url(options.challenge),
      allowCredentials: decodeCredentials(options.allowCredentials),
    };

  const toJson = (credential) => {
    if (credential.toJSON) return credential.toJSON();
    const { response } = credential;
    const fields = {};
    for (const name of ["clientDataJSON", "attestationObject", "authenticatorData", "signature", "userHandle"])
      if (response[name]) fields[name] = base64url(response[name]);
    if (response.getTransports) fields.transports = response.getTransports();
    return { id: credential.id, rawId: base64url(credential.rawId), type: credential.type, response: fields, clientExtensionResults: credential.getClientExtensionResults(), authenticatorAttachment: credential.authenticatorAttachment };
  };

  // An error message for the user.
  const errorMessage = (error) => {
    if (error.name === "NotAllowedError") return "The passkey was not confirmed: it was cancelled or timed out. Try again, or use a password.";
    if (error.name === "InvalidStateError") return "This device already has a passkey for you. Sign in with it.";
    if (error.name === "SecurityError") return "Passkeys do not work at this address. Open the page by its host name.";
    return self.threefold.errorMessage(error);
  };

  threefold.errorMessage = (error) => {
    if (!error.problem) return error instanceof TypeError ? "There is no connection. Please try again." : error.message;
    const problem = threefold.problemForReader(error.problem, error.status);
    const text = problem.detail || problem.title || error.message;
    return text[0].toUpperCase() + text.slice(1) + (problem.hint ? `: ${problem.hint}` : "") + ".";
  };

  threefold.passkeys = {
    available: () => Boolean(self.PublicKeyCredential) && !/^\[|^[\d.]+$/.test(location.hostname), // not for IP addresses
    create: async (options) => toJson(await navigator.credentials.create({ publicKey: parseCreationOptions(options) })),
    get: async (options) => toJson(await navigator.credentials.get({ publicKey: parseRequestOptions(options) })),
    errorMessage,
  };

  // Resolve a URL as the browser does. A URL of another origin is replaced with the start page.
  const sameOriginUrl = (target) => {
    try {
      const url = new URL(target, location.origin);
      return url.origin === location.origin ? url.href : "/";
    } catch {
      return "/";
    }
  };

  // Wait for the newest service worker: an older version may still use the key of an earlier registration.
  const waitForWorkerUpdate = async (registration) => {
    await registration.update().catch(() => {});
    const newWorker = registration.installing || registration.waiting;
    if (!newWorker) return;
    await new Promise((resolve) => {
      const checkState = () => ["activated", "redundant"].includes(newWorker.state) && resolve();
      newWorker.addEventListener("statechange", checkState);
      setTimeout(resolve, 10000);
      checkState();
    });
  };

  // The service worker must be active before the next page loads, because it signs the request.
  threefold.navigateWhenReady = async (target) => {
    await waitForWorkerUpdate(await navigator.serviceWorker.register("/sw.js"));
    await navigator.serviceWorker.ready;
    location.assign(sameOriginUrl(target || "/"));
  };

  // A name by which the user recognises this device in the list, such as "Safari on iPhone".
  threefold.deviceName = () => {
    const agent = navigator.userAgentData;
    const brand = agent?.brands?.find(({ brand }) => !/Not.?A|Chromium/i.test(brand))?.brand || (/Firefox/.test(navigator.userAgent) ? "Firefox" : /Safari/.test(navigator.userAgent) && !/Chrom/.test(navigator.userAgent) ? "Safari" : "Browser");
    const system = agent?.platform || /iPhone|iPad|Android|Windows|Mac OS|Linux/.exec(navigator.userAgent)?.[0] || "";
    return system ? `${brand} on ${system}` : brand;
  };

  // The token from a pasted link or from a part of one.
  threefold.extractToken = (text) => text.trim().split("#").pop();
})();

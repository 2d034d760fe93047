// The service worker: signs requests with this device's proof, caches the shell (static files, no data), and shows the
// offline page without a connection. pages/app_pages.py inserts the constants PARTS and SHELL before this text.
//
// Invariant: the worker signs no navigation except GET. Another site can make the browser navigate here with POST, and
// the server would accept the signed request. The CRM's own pages make changes with fetch, which other sites cannot use.
"use strict";
importScripts(...PARTS);

const { device, outbox, store } = self.threefold;
const CACHE_NAME = `shell-${SHELL.map((url) => url.split("=").pop()).join("").slice(0, 200)}`;
const PUBLIC_PATHS = ["/sw.js", "/manifest.webmanifest", "/favicon.ico", "/join", "/signin"];
const OFFLINE_PAGES = { customer: "/offline", employee: "/offline?form=call" };
const SLOW_MS = 5000;
const PROBE_TIMEOUT_MS = 10000;

self.addEventListener("install", (event) => {
  event.waitUntil(
    caches.open(CACHE_NAME)
      .then((cache) => cache.addAll([...SHELL, ...Object.values(OFFLINE_PAGES).map((url) => new Request(url, { cache: "reload" }))]))
      .then(() => self.skipWaiting()),
  );
});

self.addEventListener("activate", (event) => {
  event.waitUntil(
    caches.keys()
      .then((names) => Promise.all(names.filter((name) => name !== CACHE_NAME).map((name) => caches.delete(name))))
      .then(() => self.clients.claim()),
  );
});

self.addEventListener("fetch", (event) => {
  const { request } = event;
  const url = new URL(request.url);
  if (url.origin !== self.location.origin || request.headers.has("DPoP")) return;
  if (url.pathname.startsWith("/static/")) event.respondWith(cacheFirst(request));
  else if (url.pathname === "/offline") event.respondWith(offlinePage());
  else if (PUBLIC_PATHS.includes(url.pathname)) {
    if (request.mode === "navigate") event.respondWith(navigate(() => fetch(request)));
  } else if (request.mode === "navigate") {
    if (request.method === "GET") event.respondWith(navigate(() => signedFetch(request)));
  } else event.respondWith(signedFetch(request));
});

self.addEventListener("sync", (event) => {
  if (event.tag === "outbox") event.waitUntil(outbox.send({ force: true }));
});

const cacheFirst = async (request) => (await caches.match(request, { ignoreVary: true })) || fetch(request);

const offlinePage = async () => {
  const isEmployee = await store.get("notes", "employee").catch(() => false);
  return cacheFirst(isEmployee ? OFFLINE_PAGES.employee : OFFLINE_PAGES.customer);
};

const signedFetch = async (request) => {
  const body = ["GET", "HEAD"].includes(request.method) ? undefined : await request.arrayBuffer();
  const { url, method, headers, redirect, signal } = request;
  const options = { method, headers, body, redirect, signal, credentials: "same-origin", cache: "no-store" };
  return device.send(() => new Request(url, options));
};

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// A destroyed site may not even refuse connections, and a browser then waits for minutes. So a slow request fails if the
// server does not answer a trivial one either.
const unlessSilent = async (loading) => {
  const response = await Promise.race([loading, pause(SLOW_MS)]);
  if (response) return response;
  const probe = fetch("/healthz", { cache: "no-store", signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) });
  return Promise.race([loading, probe.then(() => loading)]);
};

const navigate = async (load) => {
  try {
    const response = await unlessSilent(load());
    if (!outbox.isAway(response)) return response;
    await pause(1500); // a switch to another database takes a moment
    const retryResponse = await unlessSilent(load());
    return outbox.isAway(retryResponse) ? offlinePage() : retryResponse;
  } catch {
    return offlinePage();
  }
};

// The service worker: signs requests with this device's proof, caches the shell (static files, no data), and shows the
// offline page without a connection. pages/public.py inserts the constants PARTS and SHELL before this text.
//
// Invariant: the worker signs no navigation except GET. Another site can make the browser navigate here with POST, and
// the server would accept the signed request. The CRM's own pages make changes with fetch, which other sites cannot use.
"use strict";
importScripts(...PARTS);

const { device, outbox } = self.threefold;
const CACHE_NAME = `shell-${SHELL.map((url) => url.split("=").pop()).join("").slice(0, 200)}`;
const PUBLIC_PATHS = ["/sw.js", "/manifest.webmanifest", "/favicon.ico", "/join", "/signin"];

self.addEventListener("install", (event) => {
  event.waitUntil(
    caches.open(CACHE_NAME)
      .then((cache) => cache.addAll([...SHELL, new Request("/offline", { cache: "reload" })]))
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
  else if (url.pathname === "/offline") event.respondWith(cacheFirst(request, "/offline"));
  else if (PUBLIC_PATHS.includes(url.pathname)) {
    if (request.mode === "navigate") event.respondWith(fetch(request).catch(offlinePage));
  } else if (request.mode === "navigate") {
    if (request.method === "GET") event.respondWith(handleNavigation(request));
  } else event.respondWith(signedFetch(request));
});

self.addEventListener("sync", (event) => {
  if (event.tag === "outbox") event.waitUntil(outbox.send({ force: true }));
});

const cacheFirst = async (request, cacheKey = request) =>
  (await caches.match(cacheKey, { ignoreVary: true })) || fetch(request);

const offlinePage = async () => (await caches.match("/offline")) || Response.error();

const signedFetch = async (request) => {
  const body = ["GET", "HEAD"].includes(request.method) ? undefined : await request.arrayBuffer();
  const { url, method, headers, redirect, signal } = request;
  const options = { method, headers, body, redirect, signal, credentials: "same-origin", cache: "no-store" };
  return device.send(() => new Request(url, options));
};

const handleNavigation = async (request) => {
  try {
    const response = await signedFetch(request);
    if (![502, 503, 504].includes(response.status)) return response;
    await new Promise((resolve) => setTimeout(resolve, 1500)); // a switch to another database takes a moment
    const retryResponse = await signedFetch(request);
    return [502, 503, 504].includes(retryResponse.status) ? offlinePage() : retryResponse;
  } catch {
    return offlinePage();
  }
};

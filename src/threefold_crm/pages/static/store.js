// Storage on this device (IndexedDB): its key, small values, and the outbox. Shared by pages and the service worker.
(() => {
  "use strict";
  const threefold = (self.threefold ||= {});
  let databasePromise = null;

  const openDatabase = () =>
    (databasePromise ||= new Promise((resolve, reject) => {
      const request = indexedDB.open("threefold", 1);
      request.onupgradeneeded = () => {
        // "device": the key pair; "skew": seconds; "user": the last user; "employee": whether that is one;
        // "intake": message states (pending.js)
        request.result.createObjectStore("notes");
        request.result.createObjectStore("outbox", { keyPath: "key" });
      };
      request.onsuccess = () => {
        request.result.onclose = request.result.onversionchange = () => {
          request.result.close();
          databasePromise = null;
        };
        resolve(request.result);
      };
      request.onerror = () => {
        databasePromise = null;
        reject(request.error);
      };
    }));

  // Resolves when the transaction is complete, because the data is stored only then.
  const runTransaction = async (storeName, mode, operation) => {
    const database = await openDatabase();
    return new Promise((resolve, reject) => {
      const transaction = database.transaction(storeName, mode, { durability: "strict" });
      const request = operation(transaction.objectStore(storeName));
      transaction.oncomplete = () => resolve(request.result);
      transaction.onabort = transaction.onerror = () => reject(transaction.error || request.error);
    });
  };

  threefold.store = {
    get: (storeName, key) => runTransaction(storeName, "readonly", (store) => store.get(key)),
    all: (storeName) => runTransaction(storeName, "readonly", (store) => store.getAll()),
    put: (storeName, value, key) => runTransaction(storeName, "readwrite", (store) => store.put(value, key)),
    remove: (storeName, key) => runTransaction(storeName, "readwrite", (store) => store.delete(key)),
  };
})();

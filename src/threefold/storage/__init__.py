"""The three object stores, and what is kept in them: the log, the snapshots and the application's files.

Nothing here connects to PostgreSQL. The docstring of each package says in which order to read its files.

- kinds.py is the table of all that is stored, and verification.py verifies an object of any kind.
- room.py is what our own server and its clients share about a store's free room.
- terms.py says which store may get its copies late, by its prices and its location.
- `stores` has the clients. Begin with stores/store.py, the interface that all other packages use: an object is created
  once, and an error or a timeout is the answer "unknown".
- `line` shares the uplink among large creates, so that what commits wait for goes first.
- `quorum` keeps PostgreSQL's WAL on two of three stores. The promise that a confirmed commit survives rests on it.
- `vault` keeps the snapshots: base backups, as encrypted and deduplicated chunks.
- `files` keeps the versions of the application's files, in packs like those of `vault`.
- `server` is Threefold's own object store, `threefold storage serve`.
"""

"""The CRM that comes with Threefold. It is an ordinary application on PostgreSQL, and Threefold works without it.

plugin.py is all that Threefold knows of this package. Only `wiring` (the components from the settings), `commands` and
`demo` use the protection; the other packages import only Threefold's `ui` and `kernel`.

The API, lists, forms, import and search are generated from the record types in `model`. A change passes edge/gate.py
and edge/authentication.py, then api/dispatch.py or a module of `pages`. edge/edge_context.py and sql/crm_database.py
run its transaction, in which records/service.py writes the record.

These rules hold in all packages:

- Every request needs a new proof by an enrolled device's key. A navigation without one receives a page without data.
  The opt-out link of an e-mail needs none.
- A transaction that writes sends no NOTIFY, because that would hold a database-wide lock until the stores have
  answered.
- Read marks and the leases of outgoing mail commit without waiting for the stores. A disaster can make a case unread
  again.
- A large request that is accepted while the database is away is stored as pieces, and then an envelope that names them
  (edge/deferred_requests.py).
"""

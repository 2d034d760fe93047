"""The disaster plan and the incidents outside the database: in the stores, and on pages at the second site.

plan_service.py has the loops of `threefold plan serve`. failure_entries.py decides what the failure of a site adds to
an incident, and plan_service.py moves the calls. What they record becomes a document in the stores
(storage/quorum/documents.py).

`threefold plan serve` reads the CRM's database and writes the stores, so the CRM needs no key for the plan. What it
stores names no customers, because an erasure does not reach the stores. It has no finding about the protection or the
last drill either: those are measured for each reader.
"""

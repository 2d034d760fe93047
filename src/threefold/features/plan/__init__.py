"""The disaster plan and the incidents outside the database: in the stores, and on pages at the second site.

plan_service.py has the loops of `threefold plan serve`. They share site.py, which holds what the process knows.
mirror.py keeps the stores and the CRM in step, site_watch.py records the failure of a site as failure_entries.py
decides, and call_rules.py decides when calls move. What they record becomes a document in the stores (stored_plan.py,
storage/quorum/documents.py). The package `web` shows plan_overview.py and plan_documents.py as pages.

`threefold plan serve` reads the CRM's database and writes the stores, so the CRM needs no key for the plan. What it
stores names no customers, because an erasure does not reach the stores. It has no finding about the protection or the
last drill either: those are measured for each reader.
"""

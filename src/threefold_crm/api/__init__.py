"""The HTTP API for all record types, under /api/v1.

An application includes `router` like any other router. `document` returns the OpenAPI document, which is also served at
/api/v1/openapi.json.

Begin with operation_types.py. Its decorator `operation` is on each handler, and declares the method, the path, the
permission, the parameters, the body and the responses; view_operations.py is a short example. An operation that exists
for several record types is declared in the same way, inside a function that takes the record type; record_operations.py
has those that every type has. A module of handlers ends with ``OPERATIONS``, the list of its operations. api_router.py
joins these lists, and passes them to dispatch.py, which routes requests, and to openapi.py, which generates the OpenAPI
document.

A request arrives in dispatch.py, which finds its operation and checks the permission. request_parsing.py validates the
ids, the query and the JSON body, and reads uploaded files. Then the handler runs: it compares ETags with
replies.py, which also builds its response. models.py generates the pydantic models of records, pages and
bulk requests, and params.py has the shared query parameters.

The other modules hold the handlers of one subject each:

- bulk_operations.py and batch_operations.py change many records together, merge_operations.py merges duplicates, and
  erasure_operations.py erases a person.
- case_operations.py works on cases, and attachment_operations.py on the files of records.
- import_operations.py, export_operations.py and webhook_operations.py exchange data with other programs.
- about_operations.py has the user's identity, the search and the feed of changes.
- settings_operations.py has the settings of the whole CRM, and intake_operations.py the deferred requests and the
  read-only mode.
- plan_operations.py and incident_operations.py read the plan for a disaster, and the incidents.
"""

from __future__ import annotations

from threefold_crm.api.api_router import document, router

__all__ = ["document", "router"]

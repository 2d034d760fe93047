"""The HTTP API for all record types, under /api/v1.

An application includes `router` like any other router. `document` returns the OpenAPI document, which is also served at
/api/v1/openapi.json.

Begin with operations.py. Its decorator `operation` is on each handler, and declares the method, the path, the
permission, the parameters, the body and the responses; views.py is a short example. An operation that exists for
several record types is declared in the same way, inside a function that takes the record type; records.py has those
that every type has. A module of handlers ends with ``OPERATIONS``, the list of its operations. routes.py joins these
lists, and passes them to dispatch.py, which routes requests, and to document.py, which generates the OpenAPI document.

A request arrives in dispatch.py, which finds its operation and checks the permission. request_parsing.py validates the
ids, the query and the JSON body. Then the handler runs: it reads an uploaded file with request_parsing.py, compares
ETags with preconditions.py, and builds its response with replies.py. models.py generates the pydantic models of
records, models.py those of pages and bulk requests, and params.py has the shared query parameters.

The other modules hold the handlers of one subject each:

- bulk.py and batches.py change many records together, merges.py merges duplicates, and erasures.py erases a person.
- cases.py and cases.py work on cases, and attachments.py on the files of records.
- imports.py, exports.py and webhooks.py exchange data with other programs.
- about.py has the user's identity, the search and the feed of changes.
- settings.py has the settings of the whole CRM, and intake.py the deferred requests and the read-only mode.
- plan.py and incidents.py read the plan for a disaster, and the incidents.
"""

from __future__ import annotations

from threefold_crm.api.routes import document, router

__all__ = ["document", "router"]

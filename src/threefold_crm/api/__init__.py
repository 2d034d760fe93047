"""The HTTP API for all record types, under /api/v1.

An application includes `router` like any other router. `document` returns the OpenAPI document, which is also served at
/api/v1/openapi.json.
"""

from __future__ import annotations

from threefold_crm.api.document import document
from threefold_crm.api.routes import router

__all__ = ["document", "router"]

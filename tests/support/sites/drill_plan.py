"""An approved recovery plan, as the CRM exports it for a drill."""

from __future__ import annotations

PLAN = {
    "version": 3,
    "approved_by": "Ada",
    "approved_at": "2026-12-01T00:00:00Z",
    "changed_since_approval": False,
    "objectives": {"rto_seconds": 900, "rpo_seconds": 60},
    "board": [{"role": "Lead", "name": "Bilal"}],
}

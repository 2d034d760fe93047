"""When a failure of the active site began, and when it was first diagnosed. An agent's order states both. Pure."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, Final

from threefold.engine.failover.detection.diagnosis import Diagnosis, DiagnosisKind

_FAILURES: Final = {DiagnosisKind.SERVICE_DISRUPTION, DiagnosisKind.NETWORK_FAILURE, DiagnosisKind.SITE_FAILURE}


def failure_times(known: dict[str, Any], verdict: Diagnosis, now: datetime) -> dict[str, Any]:
    """The facts for an order; empty without a failure. ``known``: the result for the previous diagnosis."""
    if verdict.kind not in _FAILURES:
        return {}
    began = now - timedelta(seconds=max(verdict.lasted_s, verdict.silent_s))
    return known or {"began_at": began.isoformat(), "reported_at": now.isoformat()}

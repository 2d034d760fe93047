"""When a failure of the active site began, and when it was first diagnosed. An agent's order states both. Pure."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, Final

from threefold.features.failover.detection.diagnosis import Diagnosis, DiagnosisKind

_FAILURES: Final = {DiagnosisKind.SERVICE_DISRUPTION, DiagnosisKind.NETWORK_FAILURE, DiagnosisKind.SITE_FAILURE}


def failure_times(known: dict[str, Any], verdict: Diagnosis, now: datetime) -> dict[str, Any]:
    """Return when the active site's failure began and when it was first diagnosed, as facts for an order.

    ``known`` is this function's result for the previous diagnosis, and is kept while the failure lasts. The result is
    empty if ``verdict`` is no failure.
    """
    if verdict.kind not in _FAILURES:
        return {}
    began = now - timedelta(seconds=max(verdict.lasted_s, verdict.silent_s))
    return known or {"began_at": began.isoformat(), "reported_at": now.isoformat()}

"""The JSON fields on the protection, which `threefold status` and `status --all` share."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

from threefold.engine.health.protection import Assessment, StoreSeen


def protection_facts(stores: tuple[StoreSeen, ...], assessment: Assessment, now: datetime) -> dict[str, Any]:
    return {
        "protected": assessment.protected,
        "protection": assessment.protection.value,
        "reasons": [
            {
                "protection": reason.protection.value,
                "text": reason.text,
                "hint": reason.hint,
                "since": None if reason.since_s is None else now - timedelta(seconds=reason.since_s),
            }
            for reason in assessment.reasons
        ],
        "stores": [
            {
                "name": store.name,
                "answers": store.answers,
                "takes_writes": store.takes_writes,
                "last_write_seconds": None if store.wrote_s is None else round(store.wrote_s, 1),
                "reason": store.reason,
            }
            for store in stores
        ],
    }

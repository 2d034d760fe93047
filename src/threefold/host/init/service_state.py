"""Names the state folder of the services, and the folder next to it for a production database."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

SERVICE_STATE: Final = "THREEFOLD_STATE_DIR"  # in the console's unit: the state folder of the services


def service_state_dir() -> Path | None:
    """Return the state folder of the console's service, or None unless this process belongs to that service."""
    return Path(os.environ[SERVICE_STATE]) if os.environ.get(SERVICE_STATE) else None


def production_dir(state_dir: Path) -> Path:
    """Where the console's service may put a production database. The pattern /var/lib/threefold* does not match it."""
    return state_dir.with_name(f"recovered-by-{state_dir.name}")

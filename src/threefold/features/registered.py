"""The optional features that add to the health of a system. The entry points hand this list to `health`.

Where several features add to the same place of the status or of the checks, they appear in this order.
"""

from __future__ import annotations

from typing import Final

from threefold.features.calls.calls_health import CallsHealth
from threefold.features.desk_feed.desk_health import DeskHealth
from threefold.features.drill.drill_health import DrillHealth, measured_rates
from threefold.features.failover.failover_health import FailoverHealth
from threefold.features.managed_database.source_health import SourceHealth, read_copy
from threefold.features.undo.undo_health import UndoHealth, WalLossCounting
from threefold.health.health_feature import HealthFeatures

FEATURES: Final = HealthFeatures(
    each=(SourceHealth(), FailoverHealth(), CallsHealth(), UndoHealth(), DrillHealth(), DeskHealth()),
    read_copy=read_copy,
    rates=measured_rates,
    losses=WalLossCounting(),
)

"""The formats and protocols that were added after the first release. Pure.

Each process registers the ones that it knows, and a writer uses one only if all processes know it
(protect/registry/feature_registry.py). A change that an earlier build cannot read or ignore needs a new member here.
The values are stored and never change.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import StrEnum


class Feature(StrEnum):
    """A format or protocol that earlier builds do not know, and that is used only when every process knows it."""

    LOG_PARTS = "log-parts"  # slot 0 lists earlier parts (storage/quorum/log_parts.py)
    INCREMENTAL_SNAPSHOTS = "incremental-snapshots"  # manifest version 2
    POSTGRESQL_UPGRADES = "postgresql-upgrades"  # quorum/upgrade_notice.py; parts with another system identifier
    FILES = "files"  # the objects under files/ (storage/files)
    CATCH_UP = "catch-up"  # slot 0 names heirs (quorum/heirs.py)
    IDLE_BEACONS = "idle-beacons"  # an idle process writes its beacon rarely
    WIDE_WINDOW = "wide-window"  # slot 0 declares more than eight slots in flight
    LIMITED_WAIT = "limited-wait"  # a guard may confirm commits without the stores (quorum/degraded.py)
    SPARSE_BEACONS = "sparse-beacons"  # the leader's beacon may lag behind the log, and one store behind the others
    FILE_ATTRIBUTES = "file-attributes"  # the version of a file has extended attributes (storage/files/file_version.py)
    OLD_COPIES = "old-copies"  # pins, and deliberate gaps in the log (vault/copy_records.py)


# Returns why the feature must not be used now; "" if it may be used.
FeatureGate = Callable[[Feature], Awaitable[str]]


async def allow_all(_: Feature) -> str:
    """Allow every feature. This is the `FeatureGate` for a caller that is the only process of its system."""
    return ""

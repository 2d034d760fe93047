"""Collects the protection of several systems at once."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from threefold.health.health_feature import HealthFeatures
from threefold.health.rules.protection import GRAVEST, Assessment, Protection
from threefold.health.status.collector import read_protection
from threefold.health.status.system_status import ProtectionStatus, Sites
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Severity
from threefold.protect.components import open_unchecked
from threefold.settings.sections.system_files import load_system
from threefold.storage.stores.clients import shared_clients

_AT_ONCE: Final = 20  # systems; more would use up each other's time limits


async def read_systems(
    files: Mapping[str, Path], opener: Opener | None, features: HealthFeatures
) -> list[ProtectionStatus]:
    """The protection of each system, the worst first. After any error, that of the system is unknown."""
    places = asyncio.Semaphore(_AT_ONCE)

    async def read(name: str, file: Path) -> ProtectionStatus:
        try:
            async with places, open_unchecked(load_system(name, file), opener) as parts:
                return await read_protection(parts, features)
        except ThreefoldError as error:
            return unknown_status(name, error)
        except Exception as error:  # noqa: BLE001 - one system must not hide the others
            return unknown_status(name, ThreefoldError(f"{type(error).__name__}: {error}"))

    with shared_clients():
        systems = await asyncio.gather(*(read(name, file) for name, file in files.items()))
    return sorted(systems, key=lambda each: GRAVEST.index(each.assessment.protection))


def unknown_status(name: str, error: ThreefoldError) -> ProtectionStatus:
    """The status of a system that cannot be measured."""
    unknown = Assessment(Protection.UNKNOWN, False, (error.as_finding("status", Severity.UNKNOWN),))
    return ProtectionStatus(
        system=name, site="", at=SystemClock().now(), assessment=unknown, sites=Sites(trouble=error.message)
    )

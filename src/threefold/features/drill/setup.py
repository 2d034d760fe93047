"""What a drill gets from the settings and from the layers above it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from threefold.features.drill.application import ApplicationCheck
from threefold.features.drill.costs import Tariff
from threefold.features.drill.criteria import Terms
from threefold.features.drill.disaster import DisasterWatch
from threefold.features.drill.drill_copy import DrillCopy
from threefold.features.drill.drill_result import DrillCheck, DrillScope
from threefold.features.drill.sandbox import Sandbox
from threefold.features.drill.workspace import Workspace
from threefold.features.managed_database.copy_promotion import PromotionResult
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.postgres.binaries import Binaries
from threefold.protect.files.rows.referenced_set import ReferencedSet
from threefold.storage.stores.observed import ObservedStore

PlanExport = Mapping[str, Any]


class CrmPart(Protocol):
    """The checks of the CRM that comes with Threefold."""

    @property
    def database(self) -> str: ...

    async def check_application(self, copy: DrillCopy, say: Callable[[str], None]) -> tuple[DrillCheck, ...]: ...

    async def check_contact_centre(
        self, copy: DrillCopy, stored: PlanExport | None
    ) -> tuple[PlanExport, tuple[DrillCheck, ...]]:
        """The copy's plan, and the results."""
        ...


@dataclass(frozen=True, slots=True)
class DrillSetup:
    """Everything that a drill needs from the settings and the machine.

    ``promote_source`` opens the copy of a managed database for writes, and is None for other systems. ``not_checked``
    holds the limits that follow from the settings, as sentences.
    """

    stores: Mapping[str, ObservedStore]
    keyring: Keyring
    clock: Clock
    find_binaries: Callable[[int], Binaries]
    workspace: Workspace
    sandbox: Sandbox
    watch: DisasterWatch
    tariff: Tariff
    scope: DrillScope
    terms: Terms
    application: ApplicationCheck
    crm: CrmPart | None = None
    stored_plan: Callable[[], Awaitable[PlanExport | None]] | None = None  # reads the disaster plan from the stores
    promote_source: Callable[[DrillCopy], Awaitable[PromotionResult]] | None = None
    not_checked: tuple[str, ...] = ()
    file_sets: tuple[ReferencedSet, ...] = ()

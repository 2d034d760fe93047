"""The one interface through which the included CRM joins Threefold. No other module imports the CRM's package.

The package may be absent, as in the image without the CRM (kernel/installation.py). The settings still accept [crm]
then, so that the protection and a recovery work with the same file.
"""

from __future__ import annotations

from functools import cache
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Protocol, cast

from threefold.kernel.installation import CRM_PACKAGE, has_crm, require_crm

if TYPE_CHECKING:  # the help loads this module, and must stay fast
    from collections.abc import Mapping
    from contextlib import AbstractAsyncContextManager

    from threefold.features.drill.sandbox import Sandbox
    from threefold.features.drill.setup import CrmPart
    from threefold.features.plan.crm_source import CrmSource
    from threefold.features.undo.application_rules import ApplicationRules
    from threefold.features.undo.undo_session import UndoSession
    from threefold.protect.applications.known_applications import Preset
    from threefold.protect.components import Components


class CrmPlugin(Protocol):
    """What Threefold asks of the CRM."""

    def verbs(self) -> Mapping[str, str]:
        """Return the verbs that the CRM adds to the command, each with the name of the module that has its options."""

    def drill_checks(self, parts: Components, dsn: str, sandbox: Sandbox, timeout_s: float) -> CrmPart:
        """Build the checks that a drill runs on its copy of the CRM's database, which ``dsn`` names in production."""

    def open_plan_source(
        self, parts: Components, dsn: str, password: str | None
    ) -> AbstractAsyncContextManager[CrmSource]:
        """Open the CRM's database for `threefold plan`, which copies the plan from it. It need not answer yet."""

    def desk_preset(self) -> Preset:
        """Return the queries with which the CRM feeds an emergency desk."""

    async def absent_people(self, dsn: str, password: str | None) -> str:
        """Name the people of an emergency desk who should sign in, or return "". Raises Unavailable."""

    def internal_tables(self) -> str:
        """Return a query for the OIDs of the CRM's tables whose changes `threefold records` does not list."""

    def internal_names(self) -> tuple[str, ...]:
        """Return the same tables as patterns of their names, for a reader that has no database to ask."""

    async def undo_rules(self, parts: Components, session: UndoSession) -> ApplicationRules:
        """Read the rules that `threefold records` must follow in the CRM's database, such as who was erased."""


@cache
def installed_crm() -> CrmPlugin | None:
    """Return the CRM's side of the interface, or None if its package is not installed."""
    return cast("CrmPlugin", resolve_name(f"{CRM_PACKAGE}.plugin:PLUGIN")) if has_crm() else None


def required_crm(purpose: str, alternative: str = "") -> CrmPlugin:
    """Return the CRM's side of the interface, or raise BadInput, which says that ``purpose`` needs it."""
    require_crm(purpose, alternative)
    return cast("CrmPlugin", installed_crm())

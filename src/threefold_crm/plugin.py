"""The CRM's side of the interface in threefold/features/crm_plugin.py, which describes each method.

Threefold loads this module for its help too. So each method imports what it needs when it is called.
"""
# ruff: noqa: PLC0415

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import AbstractAsyncContextManager

    from threefold.features.crm_plugin import CrmPlugin
    from threefold.features.drill.sandbox import Sandbox
    from threefold.features.drill.setup import CrmPart
    from threefold.features.plan.crm_source import CrmSource
    from threefold.features.undo.application_rules import ApplicationRules
    from threefold.features.undo.undo_session import UndoSession
    from threefold.protect.applications.known_applications import Preset
    from threefold.protect.components import Components


class _Plugin:
    def verbs(self) -> Mapping[str, str]:
        return {verb: f"threefold_crm.commands.{verb}.options" for verb in ("crm", "demo")}

    def drill_checks(self, parts: Components, dsn: str, sandbox: Sandbox, timeout_s: float) -> CrmPart:
        from threefold_crm.wiring.drill_checks import CrmChecks

        return CrmChecks(parts, dsn, sandbox, timeout_s)

    def open_plan_source(
        self, parts: Components, dsn: str, password: str | None
    ) -> AbstractAsyncContextManager[CrmSource]:
        from threefold_crm.wiring.plan_source import open_crm_database

        return open_crm_database(dsn, password, parts.clock)

    def desk_preset(self) -> Preset:
        from threefold_crm.wiring.desk_preset import PRESET

        return PRESET

    async def absent_people(self, dsn: str, password: str | None) -> str:
        from threefold_crm.emergency_desk.absent_people import read_in_words

        return await read_in_words(dsn, password)

    def internal_tables(self) -> str:
        from threefold_crm.wiring.internal_tables import INTERNAL_TABLES

        return INTERNAL_TABLES

    def internal_names(self) -> tuple[str, ...]:
        from threefold_crm.wiring.internal_tables import INTERNAL

        return ("edge.*", *(f"crm.{name}" for name in INTERNAL))

    async def undo_rules(self, parts: Components, session: UndoSession) -> ApplicationRules:
        from threefold_crm.wiring.undo_rules import rules_for

        return await rules_for(parts, session)


PLUGIN: Final[CrmPlugin] = _Plugin()

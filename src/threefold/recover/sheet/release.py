"""Writes the steps that free waiting commits when Threefold itself does not start."""

from __future__ import annotations

import shlex

from threefold.protect.primary import manager_advice
from threefold.protect.primary.active_site import slot_name
from threefold.protect.primary.cluster_manager import Tool, is_ours
from threefold.protect.primary.commit_rules import all_required, listed_standbys
from threefold.protect.primary.manager_advice import NAMES
from threefold.recover.sheet.machine_steps import database_service, has_database_service, host_of, port_of
from threefold.recover.sheet.page import SheetStep
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.sections import Settings


def other_standbys(facts: ServerFacts) -> list[str]:
    """List the standbys that commits wait for besides Threefold's. They are the same before the first `up`."""
    protected = manager_advice.standby_names(facts.manager, current=facts.record.value(NAMES) or "")
    return [name for name in listed_standbys(protected) if not is_ours(name)]


def release_steps(settings: Settings, facts: ServerFacts) -> tuple[SheetStep, ...]:
    """Return the step that ends the wait, and the one that keeps the server's disk from filling afterwards.

    The value is set, because a RESET would leave one of postgresql.conf in force.
    """
    manager = facts.manager
    others = other_standbys(facts)
    where = f"In {manager.tool}" if manager else f"On the database's machine, in `{_psql(settings, facts)}`"
    text = f"{where}, end the wait. New saves are then unprotected."
    if others and manager is None:
        text += f" They still wait for {', '.join(others)}."
    if manager and manager.tool is Tool.PATRONI:
        text += f" {manager_advice.REMOVE_HOOK}"
    change = manager_advice.change(manager, {NAMES: all_required(others) if others else ""})
    return (
        SheetStep(text, change.replace(f" {manager_advice.RELOAD}", f"\n{manager_advice.RELOAD}")),
        SheetStep(
            "PostgreSQL still keeps its changes for Threefold, which can fill the disk. Unless Threefold is back soon, "
            "end that too. What the stores have stays.",
            manager_advice.drop_slot(manager, slot_name(settings.system.name)),
        ),
    )


def _psql(settings: Settings, facts: ServerFacts) -> str:
    """Return the command that opens a superuser's session."""
    port = [] if port_of(settings) == "5432" else ["-p", port_of(settings)]
    login = [*port, "-U", facts.superuser, "postgres"]
    if has_database_service(settings):
        return shlex.join(["docker", "compose", "exec", database_service(settings), "psql", *login])
    if facts.superuser == "postgres" and not ownership_of(settings).is_declared:
        return shlex.join(["sudo", "-u", "postgres", "psql", *port])
    return shlex.join(["psql", "-h", host_of(settings) or "localhost", *login])

"""Judges whether the owner of a database can drop, rename and restore it without regard to Threefold. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.sql_text import identifier
from threefold.protect.primary.primary_facts import Facts
from threefold.storage.vault.server_record import grant_rules, revoke_rules


def session_findings(facts: Facts) -> Iterator[Finding]:
    """Report what ties our role to an application's database: its only login, or its grant on the access rules."""
    if not facts.has_maintenance_login:
        yield Finding(
            "maintenance-database",
            Severity.WARNING,
            f"{facts.role} can log in neither to the database postgres nor to template1",
            "-- admit the role to the database postgres in pg_hba.conf, and:\n"
            f"GRANT CONNECT ON DATABASE postgres TO {identifier(facts.role)};",
            "max_wait, status and snapshots fail while the database of [system] dsn is being copied, or is gone",
            subject="database postgres",
        )
    if names := ", ".join(facts.misplaced_grants):
        yield Finding(
            "grant-in-dumps",
            Severity.WARNING,
            f"the right of {facts.role} to read the access rules is granted in {names}",
            Remedy(
                "-- ",
                Command("up").quoted,
                f" with --admin moves it. By hand, in postgres:\n{grant_rules(facts.role)}\n",
                f"-- and in {names}:\n{revoke_rules(facts.role)}",
            ),
            "only a superuser can restore a dump of it without errors",
            subject="dumps",
        )

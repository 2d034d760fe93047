"""The messages of `threefold up` for an existing database."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from rich.markup import escape

from threefold.cli.up.own_primary import quoted
from threefold.host.init import primary_steps as slot_limit
from threefold.host.init.existing_primary import ExistingPrimary, RoleAccess
from threefold.host.init.primary_steps import Rights, role_statements, setting_statements
from threefold.host.up.schedule import shown
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output import words
from threefold.kernel.output.sql_text import identifier
from threefold.postgres.hosts import has_several
from threefold.protect.primary import manager_advice as advice
from threefold.protect.primary.cluster_manager import Manager
from threefold.settings.home import Home, admin_option


@dataclass(frozen=True, slots=True)
class LastStep:
    """What is left to make commits wait: ``statements`` for a superuser, or ``steps`` in the ``manager``.

    ``slot_limit``: the proposal for max_slot_wal_keep_size, empty if the free space is unknown. None: nothing is left.
    """

    statements: Sequence[str] = ()
    manager: Manager | None = None
    steps: Sequence[str] = ()
    note: str = ""
    slot_limit: str | None = None

    @property
    def slot_statements(self) -> list[str]:
        return [] if self.slot_limit is None else setting_statements({slot_limit.NAME: self.slot_limit or "10GB"})

    @property
    def is_open(self) -> bool:
        return bool(self.statements or self.steps)


def not_prepared(home: Home, primary: ExistingPrimary, access: RoleAccess, *, applied: bool) -> Refused:
    """What the role lacks, with the steps as the hint. ``applied``: an administrator's login could not solve it."""
    problem = access.error.message if access.error else f"the role {primary.role} lacks pg_monitor"
    password = home.settings.system.password or "the file ~/.pgpass"
    if password.startswith("file:"):
        password = str(home.folder / password.removeprefix("file:"))
    set_password = f"  \\password {identifier(primary.role)}"
    if applied and "password" in problem:
        hint = f"an existing role keeps its password: put it into {password}, or set that one in psql:\n{set_password}"
        hint += "\nIf it is the role of an earlier folder that you give up, drop it, and repeat this command:"
        hint += "\n  threefold down OLD_DIR --release --drop-slot --drop-role"
        return Refused(problem, hint=hint)
    if applied:
        return Refused(problem, hint=access.error.hint if access.error else "")
    if (
        access.manager
        and access.lines
        and not role_statements(primary.role, primary.database, access.rights or Rights())
    ):
        return Refused(
            f"the primary is not prepared: {problem}", hint=f"add {advice.admit(access.manager, access.lines)}"
        )
    steps = [f"to apply what it needs:  threefold up {_folder(home)} {admin_option(home.folder)}"]
    if statements := role_statements(primary.role, primary.database, access.rights or Rights()):
        steps += ["Or run as a superuser, in psql on the database postgres:"]
        steps += [f"  {statement}" for statement in statements]
    if access.rights is None:
        steps += [set_password, f"The password is in {password}."]
    if access.lines:
        steps += [f"{'Add' if statements else 'Or add'} {advice.admit(access.manager, access.lines)}"]
        if access.rights is None:
            steps += ["With Patroni or CloudNativePG, add them to the list pg_hba in its configuration instead."]
    return Refused(f"the primary is not prepared: {problem}", hint="\n".join(steps))


def lost_store(home: Home, name: str) -> str:
    return (
        f"store {name} is not started: {home.storage(name).resolve()} is missing or empty. If its disk is elsewhere, "
        "set `folder` in its [[store]]. If it is lost, this creates it again and fills it: "
        f"threefold up {_folder(home)} --new-store {name}"
    )


def primary_away(home: Home, primary: ExistingPrimary, error: ThreefoldError) -> str:
    lost = "Only if all its servers are lost:" if has_several(primary.dsn) else "If it is lost:"
    return "\n".join([error.message, f"Waiting for it. {lost}", *_recovery(home, primary)])


def stores_only(home: Home, primary: ExistingPrimary, names: Sequence[str]) -> list[str]:
    first = f"The storage servers run: {', '.join(names)}." if names else "No storage server runs on this machine."
    if home.owns_primary:
        return [first, "Run `threefold recover` in another terminal, without --start. Then stop this command."]
    return [first, "To recover the database and its files:", *map(escape, _recovery(home, primary))]


def _recovery(home: Home, primary: ExistingPrimary) -> list[str]:
    config = shlex.quote(str(home.config))
    return [
        "  1. In another terminal:",
        *([f"     {home.key_export}"] if home.lacks_key_file else []),
        f"     threefold recover --config {config} --into DATA_DIR --start --port {primary.port} --production",
        "  2. If the address has changed, set [system] dsn. Stop this command, then:",
        f"     threefold up {_folder(home)} {admin_option(home.folder)}",
    ]


def undo_line(home: Home) -> str:
    """Say that mistakes can be undone, and what to have at hand for that."""
    login = "" if home.settings.records.dsn else ", with the application's database login"
    return f"The console can undo a mistake{login}."


def details(home: Home, due: Mapping[str, datetime]) -> Iterator[str]:
    """Yield what --verbose adds to the report: the way to undo a mistake, and the schedule."""
    yield f"To undo a mistake: threefold records changes --config {quoted(home.config)}"
    if due:
        yield "Next runs:"
        yield from (f"  {name:<9} {shown(time)}{', if one is due' * (name == 'drill')}" for name, time in due.items())


def running(home: Home, last: LastStep, *, waits: bool, as_services: bool) -> Iterator[str]:
    """The lines after the measured state."""
    if last.slot_statements:
        size = "" if last.slot_limit else ", with half of its free space"
        yield "[yellow]A long outage can fill the primary's disk with WAL.[/]"
        yield f"To limit that, run as a superuser{size}:"
        yield from (*(f"  {escape(statement)}" for statement in last.slot_statements), "")
    if last.manager and last.steps:
        yield f"[bold yellow]One step is left.[/] To make commits wait for Threefold, tell {last.manager.tool}:"
        yield from (f"  {escape(step)}" for step in last.steps)
        yield from [escape(last.note)] if last.note else []
    elif last.statements:
        yield "[bold yellow]One step is left.[/] To make commits wait for Threefold, run as a superuser:"
        yield from (f"  {escape(statement)}" for statement in last.statements)
        yield f"Or stop this command, then:  threefold up {quoted(home.folder)} {escape(admin_option(home.folder))}"
    limit = home.settings.system.max_wait
    how_long = "" if limit is None else f" for about {words.duration(limit.total_seconds())}"
    state = "[bold]Threefold is running as services.[/]" if as_services else "[bold]Threefold is running.[/]"
    yield state + (f" Commits wait{how_long} while it is stopped." if waits and not as_services else "")
    yield "  the state: threefold status"
    if waits or last.is_open:
        purpose = "to leave Threefold" if as_services else "to take the wait back"
        yield f"  {purpose}: threefold down {quoted(home.folder)} --release"


def _folder(home: Home) -> str:
    return shlex.quote(str(home.folder))

"""Has a person decide about each unlogged table before the protection begins, because a recovery gives it empty."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from threefold.health.checks.unlogged import DATABASES
from threefold.host.init.settings_change import change_settings
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.remedy import Command
from threefold.postgres.login_refusal import is_refusal
from threefold.protect.applications.unlogged_table import TABLES, UnloggedTable
from threefold.settings.home import Home, superuser_of
from threefold.settings.sections.toml_tables import with_key


async def undecided_tables(home: Home, primary: ExistingPrimary) -> list[UnloggedTable]:
    """List the unlogged tables that the settings do not accept. Raises ThreefoldError."""
    tables = []
    for database in [row["datname"] for row in await primary.rows(DATABASES)]:
        try:
            tables += [UnloggedTable(database, row["name"]) for row in await primary.rows(TABLES, database=database)]
        except ThreefoldError as error:
            if not is_refusal(error):  # `threefold check` reports a closed database
                raise
    return [table for table in tables if not table.is_accepted(home.settings.system.accept)]


async def decide_tables(
    home: Home,
    primary: ExistingPrimary,
    administrator: Administrator | None,
    tables: Sequence[UnloggedTable],
    choose: Callable[[UnloggedTable], Awaitable[str | None]],
) -> None:
    """Make each table logged, or accept it in the settings, as ``choose`` says. Raises Refused if it says neither."""
    accepted = list(home.settings.system.accept)
    for number, table in enumerate(tables):
        choice = await choose(table)
        if choice == "accept":
            accepted.append(table.id)
            change_settings(home.config, with_key(home.config.read_text("utf-8"), "system", "accept", accepted), {})
        elif choice == "log" and administrator is not None:
            await administrator.make_logged(primary, table)
        else:
            login = administrator.login if administrator else superuser_of(home.folder)
            command = Command("up", home.folder, "--admin", login, "--unlogged")
            raise Refused(
                f"a recovery would lose all rows of unlogged tables: {', '.join(map(str, tables[number:]))}",
                hint=f"to protect their rows, which locks each table while it is rewritten:\n  {command} log\n"
                f"If they are caches, and may come back empty:\n  {command} accept",
            )

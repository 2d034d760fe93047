"""Tells the user what to do when an existing database is not prepared or is away, or a local store is lost."""

from __future__ import annotations

import shlex

from threefold.host.init.existing_primary import ExistingPrimary, RoleAccess
from threefold.host.init.primary_steps import Rights, role_statements
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.sql_text import identifier
from threefold.postgres.hosts import has_several
from threefold.protect.primary import manager_advice as advice
from threefold.settings.home import Home, admin_option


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
    return "\n".join([error.message, f"Waiting for it. {lost}", *recovery_steps(home, primary)])


def recovery_steps(home: Home, primary: ExistingPrimary) -> list[str]:
    """Return the numbered steps that recover the database while this `up` runs its stores."""
    config = shlex.quote(str(home.config))
    return [
        "  1. In another terminal:",
        *([f"     {home.key_export}"] if home.lacks_key_file else []),
        f"     threefold recover --config {config} --into DATA_DIR --start --port {primary.port} --production",
        "  2. If the address has changed, set [system] dsn. Stop this command, then:",
        f"     threefold up {_folder(home)} {admin_option(home.folder)}",
    ]


def _folder(home: Home) -> str:
    return shlex.quote(str(home.folder))

"""The steps with which `threefold down` leaves Threefold, or retires a replaced machine."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from typing import Final

from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary, active_primary, configured_primary
from threefold.host.postgres_setup.primary_steps import release_refusal
from threefold.host.systemd.sudo import as_root
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, installed_units, units_of
from threefold.host.up.restarts import RestartCallbacks
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.installation import systems_folder
from threefold.protect.components import open_unchecked, primary_of
from threefold.protect.guard.guard_wiring import guard_files, knowledge_in_folder
from threefold.protect.leader.production_choice import judge_server
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.primary.manager_advice import released_names
from threefold.protect.production.primary_judgement import Judgement, read_postmaster
from threefold.protect.production.standing import ProductionRole, is_chosen
from threefold.settings.home import Home
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.driver import Driver

_ACTIVE_SITE_TIMEOUT_S: Final = 5.0  # commits may be waiting, because the stores are away
_MEMBERSHIP_TIMEOUT_S: Final = 15.0
_NOT_REPLACED: Final = {
    ProductionRole.PRODUCTION: "production",
    ProductionRole.COPY: "a copy, which no server has replaced",
}


async def primary_to_release(home: Home) -> ExistingPrimary:
    """Return the server to release. After a fail-over, that is another one than that of [system] dsn.

    Raises Refused if both take writes: on a clone, the active site's address can lead to the real production.
    """
    _, active = await active_primary(home, _ACTIVE_SITE_TIMEOUT_S)
    configured = configured_primary(home)
    if active and active.dsn != configured.dsn and await _are_two_primaries(configured, active):
        raise Refused(
            "two servers take writes, that of [system] dsn and that of the active site; nothing was changed",
            hint="to end the protection of the active site, first stop the other PostgreSQL. To detach a clone, stop "
            "Threefold on it, and run there: ALTER SYSTEM RESET synchronous_standby_names; SELECT pg_reload_conf();",
        )
    return active or configured


async def _are_two_primaries(configured: ExistingPrimary, active: ExistingPrimary) -> bool:
    """Decide whether these addresses are known to lead to different servers, of which the first is no standby."""
    with suppress(ThreefoldError):
        await configured.commits()  # fails for a standby
        one, other = await read_postmaster(configured.dsn), await read_postmaster(active.dsn)
        return one is not None and other is not None and one.started != other.started
    return False


async def released_by_manager(primary: ExistingPrimary) -> str | None:
    """synchronous_standby_names of a managed server. Raises Refused with the manager's steps while it has the wait.

    None: a plain server, or one that does not answer Threefold's role. The administrator's session then decides.
    """
    try:
        manager = await primary.manager()
        if manager is None:
            return None
        names = (await primary.commits()).names
    except ThreefoldError:
        return None
    if (released := released_names(names)) is not None:
        raise release_refusal(manager, released)
    return names


async def release_wait(primary: ExistingPrimary, administrator: Administrator) -> tuple[str, str]:
    """Take the wait back. Returns synchronous_standby_names before and after that. Raises Refused if it remains."""
    before, after = await administrator.release(primary)
    if await _still_waits(primary):
        raise Refused(
            "saves still wait for Threefold, so nothing was stopped",
            hint="--admin must name a superuser of the server that Threefold protects",
        )
    return before, after


async def _still_waits(primary: ExistingPrimary) -> bool:
    """Ask with Threefold's own role. False if it cannot log in: the administrator's session then decides."""
    with suppress(ThreefoldError):
        return released_names((await primary.commits()).names) is not None
    return False


async def primary_to_retire(home: Home) -> tuple[ExistingPrimary, Judgement | None]:
    """Return the folder's primary if it is replaced. Raises Refused for any other, and if that is unknown.

    After a fail-over, the folder's servers may protect the active site, so that site's primary is judged. A database
    in the folder is stopped once `up` has refused it. The folder's memory then decides, and the judgement is None.
    """
    settings = home.settings
    _, active = await active_primary(home, _ACTIVE_SITE_TIMEOUT_S)
    address = primary_of(settings, knowledge_in_folder(settings).dsn)
    primary = active or ExistingPrimary(address.dsn)
    judgement = await judge_server(settings, PrimaryAddress(primary.dsn, address.slot))
    if judgement is None and home.owns_primary and guard_files(settings).successor():
        return primary, None
    if judgement is None:
        raise Refused(
            "cannot tell whether this database was replaced; nothing was changed",
            hint="its PostgreSQL and the stores must answer: see `threefold status`",
        )
    role = judgement.standing.role
    if role is not ProductionRole.REPLACED or is_chosen(judgement.server, judgement.chain):
        raise Refused(
            f"this database is {_NOT_REPLACED.get(role, 'about to become production')}; nothing was changed",
            hint="run this on the machine that was replaced: there, `threefold status` names its successor",
        )
    return primary, judgement


async def stores_in_use(home: Home) -> tuple[list[str], str]:
    """Name the stores that run in this folder, and that production may use. Also return why that is unknown, or "".

    Only the announcement of its replacement shows that a store is free. Without an answer, all count as in use.
    """
    local = [each.name for each in home.local_stores]
    if not local:
        return [], ""
    try:
        async with open_unchecked(home.settings) as parts:
            asking = newest_announcement(tuple(parts.all_stores), parts.keyring)
            now = await Driver(parts.all_stores, parts.clock).run(asking, timeout_s=_MEMBERSHIP_TIMEOUT_S)
    except ThreefoldError as error:
        return local, error.message
    if not now.generation:
        return local, ""
    used = (*now.stores, now.leaving, now.joining) if now.is_joint else now.stores  # a replacement can be abandoned
    return [name for name in local if name in used], ""


def remove_services(home: Home, reports: RestartCallbacks, done_before: str = "saves no longer wait") -> list[str]:
    """Remove the system's units, and return their names. Raises ThreefoldError, which may name ``done_before``."""
    name, installed = home.settings.system.name, installed_units(SYSTEM_UNITS)
    if installed and (file := systems_folder() / f"{name}.toml").resolve() == home.config:
        for shared in (unit for unit in installed if unit.system is None):
            reports.warn(f"{shared.name} serves {name} until you remove {file} and reload that unit")
    if not units_of(home.folder):
        return []
    reports.note("removing the services")
    try:
        command = as_root(["service", "uninstall", name])
    except BadInput as error:
        raise BadInput(f"{done_before}, but {error.message}", hint=error.hint) from None
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # its warnings are about the wait
    if done.returncode:
        problem = " ".join(done.stderr.split()).removeprefix("error: ")
        raise ThreefoldError(f"cannot remove the services: {problem}", hint="correct that, and run this command again")
    return [unit.name for unit in installed if unit.system == name]

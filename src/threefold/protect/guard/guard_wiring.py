"""Builds the guard's plan and finds its folder from the settings."""

from __future__ import annotations

from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from threefold.kernel.errors import Refused
from threefold.protect.guard.folder import GuardFolder
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.plan import GuardPlan
from threefold.protect.primary.active_site import slot_name
from threefold.protect.reports.start_marks import StartMarks
from threefold.settings.sections.sections import Settings, read_tables
from threefold.storage.stores.address import is_loopback


def guard_folder(settings: Settings) -> Path:
    return settings.path(settings.system.guard_dir).absolute()


def guard_files(settings: Settings) -> GuardFolder:
    return GuardFolder(guard_folder(settings), settings.system.name, settings.system.dsn)


def start_marks(settings: Settings) -> StartMarks:
    """Return the marks of the system's starts. They use the guard's folder, which every system has a name for."""
    return StartMarks(settings.folder, settings.system.name, guard_folder(settings))


def stores_may_lack_commits(settings: Settings) -> bool:
    """Decide whether an unprotected period has not ended, or the primary was last judged a copy or replaced."""
    files = guard_files(settings)
    return bool(files.periods()) or files.role() is not None


def store_addresses(settings: Settings) -> tuple[str, ...]:
    """Return the value of `Knowledge.stores` for these settings."""
    return tuple(f"{each.endpoint or ''} {each.url}".strip() for each in settings.store)


def knowledge_in_folder(settings: Settings) -> Knowledge:
    """Return what the guard's folder knows from the stores of these settings."""
    nothing = Knowledge(stores=store_addresses(settings))
    known = guard_files(settings).knowledge() or nothing
    return nothing if known.is_of_other_stores(nothing.stores) else known


def dsn_outside_switch(settings: Settings, switch: int, target: str) -> str | None:
    """Return the address of this folder's own primary, if it has no part in the switch that made ``target`` active.

    The journal's address then leads to production, on which this folder's processes must not act. That applies to a
    copy that was recognised before the switch. It also applies to a single site that does not know the target: it was
    replaced or cloned before the second site was set up. No server is asked, so a real fail-over is never delayed.
    """
    if not switch:
        return None
    sites = {each.name: each.dsn for each in settings.sites()}
    if known := guard_files(settings).site_of_copy():
        site, switch_then = known
        if switch_then != switch:
            return sites.get(site, settings.system.dsn)
    return settings.system.dsn if target not in sites and _is_single_site(settings) else None


def _is_on_this_machine(dsn: str) -> bool:
    """Decide whether a connection string leads to a socket or a loopback address."""
    host = str(conninfo_to_dict(dsn).get("host") or "/")
    return host.startswith("/") or is_loopback(host)


def _is_single_site(settings: Settings) -> bool:
    """Decide whether the settings describe only a primary on this machine, and no place for a second one."""
    return _is_on_this_machine(settings.system.dsn) and not settings.recovery.model_fields_set & {
        "data_dir",
        "listen",
        "dsn",
    }


def refuse_on_copy(settings: Settings, command: str) -> None:
    """Raise Refused in the folder of a copy, where a rehearsal of this command would act on production."""
    files = guard_files(settings)
    if files.site_of_copy() is not None:
        raise Refused(
            f"this database is a copy, and `threefold {command}` would act on production",
            hint=f"run it where production runs; if the copy is gone, first delete {files.role_file}",
        )


def plan_of(settings: Settings, config: Path) -> GuardPlan:
    """Extract from the settings what the guard process needs.

    Raises BadInput or Refused if the role's password cannot be read.
    """
    system, config = settings.system, config.absolute()
    kind, _, path = (system.password or "").partition(":")
    return GuardPlan(
        system=system.name,
        config=str(config),
        folder=str(guard_folder(settings)),
        limit_s=system.max_wait.total_seconds() if system.max_wait else None,
        dsn=system.dsn,
        slot=slot_name(system.name),
        files=[str(config), *([str(settings.path(Path(path)))] if kind == "file" else [])],
        tables=read_tables(config),
        password=settings.secret(system.password) if system.password else None,
    )

"""Builds the guard's plan and finds its folder from the settings."""

from __future__ import annotations

from pathlib import Path

from threefold.assembly.settings.sections import Settings, read_tables
from threefold.engine.guard.folder import GuardFolder
from threefold.engine.guard.plan import GuardPlan
from threefold.engine.health.active_site import slot_name
from threefold.kernel.errors import Refused


def guard_folder(settings: Settings) -> Path:
    return settings.path(settings.system.guard_dir).absolute()


def guard_files(settings: Settings) -> GuardFolder:
    return GuardFolder(guard_folder(settings), settings.system.name)


def dsn_of_copy(settings: Settings, switch: int) -> str | None:
    """Return the address of this folder's copy, if production has switched since the copy was recognised.

    The journal's address then leads to production, on which the processes of a copy must not act.
    """
    known = guard_files(settings).site_of_copy() if switch else None
    if known is None or known[1] == switch:
        return None
    return next((each.dsn for each in settings.sites() if each.name == known[0]), settings.system.dsn)


def refuse_on_copy(settings: Settings, command: str) -> None:
    """Raise Refused in the folder of a copy, where a rehearsal of this command would act on production."""
    if guard_files(settings).site_of_copy() is not None:
        raise Refused(
            f"this database is a copy, and `threefold {command}` would act on production",
            hint="run it where production runs; `threefold status` shows how this database becomes production",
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

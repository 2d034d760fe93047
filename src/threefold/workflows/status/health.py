"""Derives from the settings what the judgement of health needs: the limit of the wait, and the user's commands."""

from __future__ import annotations

from pathlib import Path
from shlex import quote

from threefold.assembly.settings.sections import Settings
from threefold.engine.health.judgement import Setup
from threefold.kernel import local_files
from threefold.workflows.boot_units import enabled_units


def setup_of(settings: Settings) -> Setup:
    """The limit, and the commands with which this user starts the processes or ends the wait."""
    folder, limit = settings.folder, settings.system.max_wait
    file = settings_file(settings)
    config = f" --config {quote(str(file))}" if file else ""
    has_home = file is not None and file.name == local_files.SETTINGS
    up = f"threefold up {quote(str(folder))}" if has_home and _exists(folder / local_files.UP_LOCK) else ""
    services = {role: f"sudo systemctl restart {unit}" for role, unit in enabled_units(settings).items()}
    start = services.get("up", up)
    return Setup(
        limit_s=limit.total_seconds() if limit else None,
        protect=services.get("protect", start),
        files=services.get("files", start),
        guard=services.get("guard", up or f"threefold guard{config}"),
        go_on="" if settings.needs_unlimited_wait else f"threefold guard --now{config}",
        release=f"threefold down {quote(str(folder))} --release"
        if has_home
        else "on the primary: ALTER SYSTEM RESET synchronous_standby_names; SELECT pg_reload_conf();",
        has_spool=settings.failover.without_quorum == "spool",
    )


def settings_file(settings: Settings) -> Path | None:
    """Find the file of these settings, if it has one of the usual names."""
    paths = (settings.folder / f"{settings.system.name}.toml", settings.folder / local_files.SETTINGS)
    return next(filter(_exists, paths), None)


def _exists(path: Path) -> bool:
    try:
        return path.exists()
    except OSError:
        return False

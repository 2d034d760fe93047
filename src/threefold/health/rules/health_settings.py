"""Derives from the settings what the judgement of health needs: the limit of the wait, and the user's commands."""

from __future__ import annotations

from shlex import quote

from threefold.health.rules.judgement import Setup
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings


def setup_of(settings: Settings) -> Setup:
    """The limit, and the commands with which this user starts the processes or ends the wait."""
    folder, limit = settings.folder, settings.system.max_wait
    deployment = deployment_of(settings)
    file = deployment.settings_file
    config = f" --config {quote(str(file))}" if file else ""
    up = deployment.up_command
    services = {role: f"sudo systemctl restart {unit}" for role, unit in deployment.units.items()}
    start = services.get("up", up)
    return Setup(
        limit_s=limit.total_seconds() if limit else None,
        protect=services.get("protect", start),
        files=services.get("files", start),
        guard=services.get("guard", up or f"threefold guard{config}"),
        go_on="" if settings.needs_unlimited_wait else f"threefold guard --now{config}",
        release=f"threefold down {quote(str(folder))} --release"
        if deployment.has_own_folder
        else "on the primary: ALTER SYSTEM RESET synchronous_standby_names; SELECT pg_reload_conf();",
        has_spool=settings.failover.without_quorum == "spool",
    )

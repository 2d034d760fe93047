"""Derives from the settings what the judgement of health needs: the limit of the wait, and the user's commands."""

from __future__ import annotations

from threefold.health.rules.judgement import Setup
from threefold.kernel.output.remedy import Command, RunsAs
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings


def setup_of(settings: Settings) -> Setup:
    """The limit, and the commands with which this user starts the processes or ends the wait."""
    limit = settings.system.max_wait
    deployment = deployment_of(settings)
    config = ("--config", str(deployment.settings_file)) if deployment.settings_file else ()

    # The command has its sudo in the text, because JSON and webhooks show it as it is.
    services: dict[str, str] = {
        role: Command("", "sudo", "systemctl", "restart", unit, runs_as=RunsAs.ANYONE)
        for role, unit in deployment.units.items()
    }
    start = services.get("up", deployment.up_command)

    return Setup(
        limit_s=limit.total_seconds() if limit else None,
        protect=services.get("protect", start),
        files=services.get("files", start),
        guard=services.get("guard", deployment.up_command or Command("guard", *config)),
        go_on="" if settings.needs_unlimited_wait else Command("guard", "--now", *config),
        release=Command("down", settings.folder, "--release") if deployment.has_own_folder else "",
        has_spool=settings.failover.without_quorum == "spool",
    )

"""Says how the running processes of a system get its changed settings."""

from __future__ import annotations

from rich.markup import escape

from threefold.host.systemd.folder_services import running_services
from threefold.host.up.up_lock import is_free
from threefold.settings.deployment import RESTART_UP
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings


def restart_lines(settings: Settings) -> list[str]:
    """Return what to restart."""
    if running_services(settings.folder):
        return ["To use the new settings:", f"  {escape(deployment_of(settings).service_restart)}"]
    if not is_free(settings.folder):
        return [f"To use the new settings, {RESTART_UP}."]
    return ["Threefold uses the new settings from its next start."]

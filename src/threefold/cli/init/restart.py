"""Says how the running processes of a system get its changed settings."""

from __future__ import annotations

from rich.markup import escape

from threefold.assembly.settings.sections import Settings
from threefold.service.folder_services import running_services
from threefold.supervisor.up_lock import is_free
from threefold.workflows.boot_units import RESTART_UP, service_restart


def restart_lines(settings: Settings) -> list[str]:
    """Return what to restart."""
    if running_services(settings.folder):
        return ["To use the new settings:", f"  {escape(service_restart(settings))}"]
    if not is_free(settings.folder):
        return [f"To use the new settings, {RESTART_UP}."]
    return ["Threefold uses the new settings from its next start."]

"""Says how the running processes of a system get its changed settings."""

from __future__ import annotations

import shlex

from rich.markup import escape

from threefold.assembly.settings.sections import Settings
from threefold.service.folder_services import running_services
from threefold.supervisor.up_lock import is_free


def restart_lines(settings: Settings) -> list[str]:
    """Return what to restart."""
    folder = escape(shlex.quote(str(settings.folder)))
    if running_services(settings.folder):
        return ["To use the new settings:", f"  threefold service restart {folder}"]
    if not is_free(settings.folder):
        return ["To use the new settings, stop `threefold up` and start it again."]
    return ["Threefold uses the new settings from its next start."]

"""Says how the running processes of a system get its changed settings."""

from __future__ import annotations

import shlex

from rich.markup import escape

from threefold.assembly.settings.sections import Settings
from threefold.service.folder_services import running_services
from threefold.supervisor.up_lock import is_free


def restart_lines(settings: Settings, *, adds_alerts: bool = False) -> list[str]:
    """Return what to restart. ``adds_alerts``: the section is new, so no service looks for mass changes yet."""
    folder = escape(shlex.quote(str(settings.folder)))
    if running_services(settings.folder):
        verbs = ["restart", "install"] if adds_alerts else ["restart"]
        return ["To use the new settings:", *(f"  threefold service {verb} {folder}" for verb in verbs)]
    if not is_free(settings.folder):
        return ["To use the new settings, stop `threefold up` and start it again."]
    return ["Threefold uses the new settings from its next start."]

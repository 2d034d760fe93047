"""All actions, by name."""

from __future__ import annotations

from typing import Final

from threefold.features.console.actions import (
    go_on,
    recover_actions,
    recover_application,
    restore_file,
    scrub_actions,
    switch_actions,
)
from threefold.features.console.actions.action import ConsoleAction

_ALL: Final[list[ConsoleAction]] = [
    # each module's ACTIONS
    *recover_actions.ACTIONS,
    *recover_application.ACTIONS,
    *switch_actions.ACTIONS,
    *go_on.ACTIONS,
    *scrub_actions.ACTIONS,
    *restore_file.ACTIONS,
]
ACTIONS: Final = {action.name: action for action in _ALL}

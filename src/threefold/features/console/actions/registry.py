"""All actions, by name."""

from __future__ import annotations

from typing import Final

from threefold.features.console.actions import drill, go_on, recover, recover_application, restore_file, scrub, switch
from threefold.features.console.actions.action import Action

_ALL: Final[list[Action]] = [
    # each module's ACTIONS
    *recover.ACTIONS,
    *recover_application.ACTIONS,
    *switch.ACTIONS,
    *go_on.ACTIONS,
    *drill.ACTIONS,
    *scrub.ACTIONS,
    *restore_file.ACTIONS,
]
ACTIONS: Final = {action.name: action for action in _ALL}

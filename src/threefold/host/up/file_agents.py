"""Decides which files agents belong on this host.

An agent on the wrong host would confirm commits without seeing their files. So one starts unasked only if a path of its
sets exists here, and, where hosts have their own standby names, only the one with the default name: hosts often have
the same paths.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.protect.primary.commit_rules import FILES_STANDBY
from threefold.settings.sections.sections import Settings

NONE: Final = "none"


def agent_names(settings: Settings) -> list[str]:
    """The standby names of all agents, also of those that commits never wait for."""
    return sorted({each.standby for each in settings.files})


def local_paths(settings: Settings, agent: str) -> list[Path]:
    return [settings.path(Path(each.path)) for each in settings.files if each.standby == agent and not each.is_bucket]


def unasked_agents(settings: Settings) -> list[str]:
    """The agents that start without ``--agent`` where one of their paths exists."""
    names = agent_names(settings)
    return [name for name in names if len(names) == 1 or name == FILES_STANDBY]


def local_agents(settings: Settings, chosen: Sequence[str] = ()) -> list[str]:
    """Return the names of the files agents to run on this host.

    ``chosen`` holds the values of ``--agent``. Raises BadInput for an unknown name.
    """
    names = agent_names(settings)
    if unknown := sorted(set(chosen) - {*names, NONE}):
        hint = f"the settings name {', '.join(names)}" if names else "the settings have no [[files]]"
        raise BadInput(f"no [[files]] has the standby name {unknown[0]}", hint=hint)
    if chosen:
        return [name for name in names if name in chosen]
    unasked = {name: local_paths(settings, name) for name in unasked_agents(settings)}
    return [name for name, paths in unasked.items() if not paths or any(map(_may_exist, paths))]


def _may_exist(path: Path) -> bool:
    """Decide whether a path may exist. Below a closed folder it may: the agent then reports the permissions."""
    try:
        os.lstat(path)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True

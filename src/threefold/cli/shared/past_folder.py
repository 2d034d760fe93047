"""Refuses the commands that protect, write or report the protection, for a folder from the day after an attack.

Such a folder has the keys that an attacker has seen, and with ``[system] as_of`` it only reads the past.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, Refused

# A verb stands for all its subcommands. `service install` finds its settings itself, and then calls `refuse_past`.
_NEED_THE_PRESENT: Final = frozenset(
    {"up", "protect", "guard", "snapshot", "prune", "store", "upgrade", "desk"}
    | {"standby", "sentinel", "failover", "failback", "catch-up"}
    | {"files run", "keys rotate", "keys split", "drill schedule", "source init", "source run", "plan save"}
    | {"status", "check", "console"}
)


def needs_the_present(verb: str, subcommand: str) -> bool:
    """Return whether a command would protect with the folder, write to its stores, or report them as they are now."""
    return verb in _NEED_THE_PRESENT or f"{verb} {subcommand}" in _NEED_THE_PRESENT


def refuse_past(config: Path) -> None:
    """Raise Refused, with the steps to a new folder, if an attacker may have the folder's keys."""
    if not (os.path.exists(config.parent / local_files.ATTACKED) or _has_as_of(config)):  # noqa: PTH110 - never raises
        return
    from threefold.host.init.after_attack_steps import is_attacked, steps_after_attack  # noqa: PLC0415
    from threefold.kernel.parsing.time_text import iso_milliseconds  # noqa: PLC0415
    from threefold.settings.home import superuser_of  # noqa: PLC0415
    from threefold.settings.sections.sections import load  # noqa: PLC0415 - slow imports, which few folders need

    settings = load(config)
    if not is_attacked(settings):
        return
    lines = ["it can list and recover. After `threefold recover`, go on with new keys:"]
    for step in steps_after_attack(settings, superuser_of(settings.folder)):
        command, _, remark = step.partition("   # ")
        lines += [f"  # {remark}:", f"  {command}"]
    as_of = settings.system.as_of
    when = f" as they were at {iso_milliseconds(as_of)}" if as_of else ""
    raise Refused(
        f"{settings.folder} protects nothing: it only reads the stores{when}, with keys that an attacker may have",
        hint="\n".join(lines),
    )


def _has_as_of(config: Path) -> bool:
    """Look for the setting without validating the file. The command itself reports a file that it cannot read."""
    from threefold.kernel.parsing.text_file import read_text  # noqa: PLC0415 - the help does not need them
    from threefold.kernel.parsing.toml_text import parse_toml  # noqa: PLC0415

    try:
        return "as_of" in parse_toml(read_text(config), str(config))["system"]
    except (BadInput, KeyError, TypeError):
        return False

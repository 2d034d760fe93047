"""Calls ``systemctl``."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import systemd_runs


@dataclass(frozen=True, slots=True)
class UnitState:
    """The state of a systemd unit.

    ``word`` is running, waiting (a timer), starting, failing, stopped or unknown. ``runs`` says that it runs, or that
    systemd is about to start it. A unit that was stopped after a failure is still "failing".
    """

    word: str
    restarts: int | None = None
    runs: bool = False


def systemctl(*arguments: str) -> str:
    """Returns the output. Raises ThreefoldError."""
    try:
        done = subprocess.run(
            ["systemctl", "--no-ask-password", *arguments], capture_output=True, errors="replace", check=False
        )
    except OSError as error:
        raise ThreefoldError(f"cannot run systemctl: {error.strerror}", hint="install systemd") from None
    if done.returncode:
        raise ThreefoldError(
            f"systemctl {arguments[0]} failed: {' '.join(done.stderr.split())}",
            hint="see journalctl -e, then run this command again",
        )
    return done.stdout


def unit_states(units: Sequence[str]) -> dict[str, UnitState]:
    states = dict.fromkeys(units, UnitState("unknown"))
    if units and systemd_runs():
        for block in systemctl("show", "--property=Id,ActiveState,SubState,Result,NRestarts,Job", *units).split("\n\n"):
            facts = dict(line.split("=", 1) for line in block.splitlines())
            restarts = int(facts["NRestarts"]) if "NRestarts" in facts else None
            runs = bool(facts.get("Job")) or facts["ActiveState"] not in {"inactive", "failed"}
            states[facts["Id"]] = UnitState(_word(facts), restarts, runs)
    return states


def _word(facts: dict[str, str]) -> str:
    if facts.get("Result", "success") != "success":
        return "failing"
    if facts.get("Job") or facts["ActiveState"] in {"activating", "reloading"}:
        return "starting"
    if facts["ActiveState"] == "active":
        return "waiting" if facts["SubState"] == "waiting" else "running"
    return "stopped"

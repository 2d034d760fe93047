"""Turns the facts about a folder into the reasons why `threefold up` cannot start. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from threefold.kernel.errors import BadInput, Refused, ThreefoldError


@dataclass(frozen=True, slots=True)
class Listener:
    """A server that `threefold up` starts. ``problem``: why it cannot listen, such as "is in use by nginx"."""

    name: str
    address: str
    setting: str
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Obstacle:
    """A reason not to start. ``decide``: starting could disturb a running program or lose data, so the user decides."""

    text: str
    hint: str
    decide: bool = False


def port_obstacles(listeners: Sequence[Listener]) -> list[Obstacle]:
    """One obstacle for each port that two servers share, and for each port that is unavailable."""
    sharing: defaultdict[str, list[Listener]] = defaultdict(list)
    for each in listeners:
        sharing[each.address].append(each)
    found = [
        Obstacle(
            f"{' and '.join(each.name for each in several)} have the same address, {address}",
            f"change one of them in threefold.toml: {', '.join(each.setting for each in several)}",
        )
        for address, several in sharing.items()
        if len(several) > 1
    ]
    return found + [
        Obstacle(
            f"port {each.address.rpartition(':')[2]}, where {each.name} has to listen, {each.problem}",
            f"stop that program, or change {each.setting} in threefold.toml",
            decide=each.problem.startswith("is in use"),
        )
        for each in listeners
        if each.problem
    ]


def running_obstacle(folder: str, running: Iterable[str]) -> list[Obstacle]:
    """Return the obstacle to a start if servers of ``folder`` still run; otherwise an empty list.

    ``running`` names the servers left by an earlier `threefold up` that was killed, such as "S1 (process 812)".
    """
    names = ", ".join(running)
    if not names:
        return []
    return [Obstacle(f"servers of {folder} are already running: {names}", f"threefold down {folder}", decide=True)]


def refusal(obstacles: Sequence[Obstacle]) -> ThreefoldError | None:
    """All obstacles in one error; None if there are none."""
    if not obstacles:
        return None
    kind = Refused if any(each.decide for each in obstacles) else BadInput
    if len(obstacles) == 1:
        return kind(obstacles[0].text, hint=obstacles[0].hint)
    lines = [f"\n  {number}. {each.text}" for number, each in enumerate(obstacles, 1)]
    hints = [f"\n  {number}. {each.hint}" for number, each in enumerate(obstacles, 1)]
    return kind(f"nothing was started, for {len(obstacles)} reasons:{''.join(lines)}", hint="".join(hints))

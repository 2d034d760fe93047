"""Decides whether a replica that is about to be promoted can catch up with the log. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import History, fork_point, parse_history
from threefold.protect.leader.continuity import history_mismatch


@dataclass(frozen=True, slots=True)
class Replica:
    """The state of a replica that is about to be promoted.

    ``name`` is for messages. ``started`` is its value of `STARTED_SQL`, which identifies its postmaster. ``replayed``
    is the end of the last record that it replayed, and ``timeline`` that record's timeline. ``history`` is the history
    file of that timeline, and is empty for timeline 1.
    """

    name: str
    started: str
    system_identifier: int
    timeline: int
    history: bytes
    replayed: Lsn


def check_system(replica: Replica, protected: int) -> None:
    """Raise Refused unless the replica has the system identifier of the protected database."""
    if replica.system_identifier != protected:
        raise Refused(
            f"{replica.name} is another database than the protected one: its system identifier is "
            f"{replica.system_identifier}, the log is that of {protected}",
            hint="give the catch-up the settings of this cluster's own system",
        )


def check_history(replica: Replica, log: History, replay_to: Lsn) -> None:
    """Raise Refused unless the replica's timelines allow it to replay the log up to ``replay_to``.

    ``log`` is the history of the log's timeline, and ``replay_to`` the end of the log's last whole record.
    """
    own = parse_history(replica.timeline, replica.history)
    older, newer = sorted((own, log), key=lambda each: each.timeline)
    fork = fork_point(newer, older.timeline)
    if history_mismatch(older.timeline, older, newer) or (fork is None and own.timeline != log.timeline):
        raise _other_history(replica, f"its timeline {own.timeline} and the log's {log.timeline} have other ancestors")
    if fork is not None and own is older and replica.replayed > fork:
        raise _other_history(
            replica, f"the log left timeline {own.timeline} at {fork}, and it is at {replica.replayed}"
        )
    if fork is not None and own is newer and fork < replay_to:
        raise _other_history(replica, f"it left timeline {log.timeline} at {fork}, and the log goes on to {replay_to}")


def _other_history(replica: Replica, why: str) -> Refused:
    """Build the error for a replica whose history has diverged from the log's, so that it must not be promoted."""
    return Refused(
        f"{replica.name} has another history than the log: {why}",
        hint="promote another replica, or create this one again",
    )

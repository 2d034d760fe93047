"""Chooses the primary among the hosts of a connection string. Pure.

A promotion begins a higher timeline, so of two writable servers of one cluster the one with the higher timeline was
promoted later. A host without an answer is unknown: it is never chosen, and never counted as a second primary. The
choice only says where to connect. Whether that server continues the log is checked there.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.postgres.login_refusal import LoginUnavailable, refusal_of


class HostRole(StrEnum):
    """What a host turned out to be: a server that accepts writes, a replica, or unknown for lack of an answer."""

    WRITABLE = "writable"
    REPLICA = "replica"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Host:
    """One of the hosts of a connection string.

    ``name`` is for messages, such as ``db1:5432``. ``dsn`` connects to this host alone, whatever its role is, and may
    contain a password.
    """

    name: str
    dsn: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class HostState:
    """What a host has answered about its role, cluster and timeline.

    With an unknown role, ``error`` says why, and the numbers are 0. ``started`` is when the host's postmaster started,
    if that is known. It shows when two hosts are addresses of the same server.
    """

    host: Host
    role: HostRole
    system_id: int = 0
    timeline: int = 0
    started: str = ""
    error: ThreefoldError | None = field(default=None, compare=False)


class Superseded(Unavailable):
    """Another server was promoted after the one of this connection."""

    def __init__(self, successor: HostState) -> None:
        """Report that the host ``successor`` was promoted, with its name and its new timeline."""
        message = f"{successor.host.name} was promoted to timeline {successor.timeline}"
        super().__init__(message, hint="it is followed automatically")
        self.successor = successor


class FormerPrimary(Unavailable, kind="Unavailable"):
    """The only writable server is on an earlier timeline than the last known primary."""


class SeveralWritable(Refused):
    """More than one server of a connection string accepts writes."""


def writable(states: Sequence[HostState], system_id: int | None = None) -> list[HostState]:
    """Return the servers that accept writes, each once, sorted so that the first is the one to follow.

    The first is on the highest timeline of the cluster ``system_id``, or else of the first writable host's cluster.
    Between equal servers, the order of the hosts decides.
    """
    servers: dict[object, HostState] = {}
    for each in states:
        if each.role is HostRole.WRITABLE:
            servers.setdefault((each.system_id, each.timeline, each.started or each.host), each)
    clusters = [system_id, *(each.system_id for each in servers.values())]
    return sorted(servers.values(), key=lambda each: (clusters.index(each.system_id), -each.timeline))


def choose(states: Sequence[HostState], system_id: int | None = None, timeline: int = 0) -> HostState:
    """Choose the writable server to follow as the primary.

    ``system_id`` and ``timeline`` are those of the last known primary. A deposed primary is not chosen while its
    successor may only be restarting. For example, if the last primary was on timeline 3, one host is writable on
    timeline 2 and another does not answer, this raises FormerPrimary.

    Raises Unavailable if no server is writable, and BadInput if every host rejects the login.
    """
    if found := writable(states, system_id):
        best = found[0]
        may_return = any(
            each.role is HostRole.UNKNOWN or (each.system_id == system_id and each.timeline >= timeline)
            for each in states
        )
        if best.system_id == system_id and best.timeline < timeline and may_return:
            raise FormerPrimary(
                f"only {best.host.name} accepts writes, a former primary: it is on timeline {best.timeline}, "
                f"not {timeline}",
                hint="start the newer primary; to continue with the former one instead, name only it in the dsn",
            )
        return best
    rejections = [each.error for each in states if isinstance(each.error, BadInput)]
    if len(rejections) == len(states):
        raise rejections[0]
    reasons = "; ".join(f"{each.host.name}: {each.error.message if each.error else 'a replica'}" for each in states)
    refusals = (refusal_of(each.error) for each in states)
    raise LoginUnavailable(
        f"found no writable server ({reasons})",
        refusal=next((each for each in refusals if each and each.is_lasting), None),
        hint=rejections[0].hint if rejections else "is the primary running, and is it one of the hosts in the dsn?",
    )


def choose_sole(states: Sequence[HostState]) -> HostState:
    """Choose the server to write to, which has to be the only writable one.

    Raises SeveralWritable if there are more, and otherwise the errors of `choose`.
    """
    if several := conflict(states):
        raise several
    return choose(states)


def conflict(states: Sequence[HostState]) -> SeveralWritable | None:
    """Return an error that names the writable servers if there is more than one, and otherwise None."""
    found = writable(states)
    if len(found) < 2:
        return None
    if len({each.system_id for each in found}) > 1:
        names = [f"{each.host.name} (system {each.system_id})" for each in found]
        hint = "they are different databases: name only the servers of one cluster in the dsn"
    else:
        names = [f"{each.host.name} (timeline {each.timeline})" for each in found]
        hint = "stop PostgreSQL on all but the cluster's leader"
        if found[0].timeline > found[1].timeline:
            hint += f"; {found[0].host.name} has the newest timeline"
    return SeveralWritable(f"{len(found)} servers accept writes: {', '.join(names[:-1])} and {names[-1]}", hint=hint)

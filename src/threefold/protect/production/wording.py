"""Explains to a person why a server is not production, and which command changes that. Pure."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from threefold.protect.production.standing import Role, Standing
from threefold.protect.production.succession import Cause

if TYPE_CHECKING:  # the guard does not load the encryption
    from threefold.protect.reports.leader_beacon import LeaderStatus


def explanation(standing: Standing, leader: LeaderStatus | None = None) -> str:
    """Say what the server is, and where production is instead. Returns "" for production."""
    if standing.role is Role.PRODUCTION:
        return ""
    if standing.role is Role.CANDIDATE:
        return "this recovered database has not taken over from production yet"
    if standing.role is Role.COPY:
        return f"this database is an unprotected copy: production is another server{_whereabouts(leader)}"
    if (by := standing.by) is None:
        return f"this primary was replaced: a recovered or promoted server has taken over{_whereabouts(leader)}"
    successor = "a recovered server" if by.cause == Cause.RECOVERY else "another server"
    how = "" if by.cause == Cause.RECOVERY else " on request"
    return f"this primary was replaced at {_moment(by.at)}: {successor} has taken over{how} (Threefold on {by.host})"


def advice(standing: Standing, *, take_over: str, detach: str) -> str:
    """Name the ways on for a replaced server or a copy, one in each line. A command is "" if that is impossible."""
    if standing.role is Role.REPLACED:
        lines = ["let the application use the new production, and copy what exists only here"]
        lines.append(f"then, before you stop this PostgreSQL: {detach}" if detach else "then stop this PostgreSQL")
        way_on = "or to go on with this database, without the successor's changes"
    else:
        lines = [f"to keep it as a copy, without Threefold: {detach}"] if detach else []
        way_on = "to make it production, which stops the other server"
    if take_over:
        lines.append(f"{way_on}: {take_over}")
    return "\n".join(lines)


def _whereabouts(leader: LeaderStatus | None) -> str:
    """Name the host of production's DRaaS server, and the last sign of life of its primary."""
    if leader is None:
        return ""
    last = leader.commits.wal_end_at if leader.commits else ""
    return f" (Threefold on {leader.host}, last sign of life: {_moment(last or leader.at)})"


def _moment(iso: str) -> str:
    """Format an ISO 8601 time in UTC, to the second."""
    return f"{datetime.fromisoformat(iso).astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"

"""Keeps a recovery from passing off the state before an upgrade of PostgreSQL as the newest one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from threefold.engine.recover.plan.replay_plan import Plan
from threefold.engine.recover.point.protected_server import LeaderReport
from threefold.kernel.errors import BadInput, NotFound, Refused
from threefold.kernel.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import Binaries
from threefold.storage.quorum.upgrade_notice import find_notice
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original

_NOTICE_TIMEOUT_S: Final = 2.0


def last_state_command(snapshot: Summary, end: Lsn) -> str:
    """The command that recovers the snapshot's part of the log, which ends at ``end``."""
    return f"threefold recover --to {end} --snapshot {original(snapshot.id)}"


async def check_not_superseded(
    stores: Mapping[str, ObjectStore], keyring: Keyring, plan: Plan, note: Callable[[str], None]
) -> None:
    """Raises Refused if another database system was accepted after the plan's part of the log.

    The log itself shows that, except before the new part has begun, and on a single store that has missed it.
    """
    notice, _ = await find_notice(stores, keyring, _NOTICE_TIMEOUT_S)
    if notice.successor is not None and notice.ends(plan.snapshot.part):
        raise Refused(
            f"the log that was read ends before {notice.successor.reason}",
            hint=f"{last_state_command(plan.snapshot, plan.end)} gives the last state before that",
        )
    if notice.in_progress and notice.to_major != plan.snapshot.major:
        note(
            f"{notice.sentence}: this is the last state of PostgreSQL {plan.snapshot.major}; the stores have no "
            "changes of a cluster that is not accepted yet"
        )


def stopped_note(report: LeaderReport) -> str:
    """The leader's last beacon is the only trace of a pg_upgrade that was neither announced nor accepted."""
    why = f" ({report.reason})" if report.reason else ""
    return (
        f"the DRaaS server stopped at {report.at.isoformat(' ', 'seconds')}{why}: if the database has changed since, "
        "for example after pg_upgrade, the stores lack those changes"
    )


def programs_for(snapshot: Summary, newest_major: int, find: Callable[[int], Binaries]) -> Binaries:
    """The programs that can start the snapshot. Raises NotFound, BadInput."""
    try:
        return find(snapshot.major)
    except (NotFound, BadInput) as error:
        if snapshot.major == newest_major:
            raise
        message = f"the database ran on PostgreSQL {snapshot.major} at this recovery point: {error.message}"
        raise BadInput(message, hint=error.hint) from None

"""Keeps a recovery from passing off the state before an upgrade of PostgreSQL as the newest one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, NotFound, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.notes import Doubt, InResult
from threefold.postgres.binaries import Binaries
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.point.protected_server import LeaderReport
from threefold.storage.quorum.upgrade_notice import find_notice
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original

_NOTICE_TIMEOUT_S: Final = 2.0


def last_state_command(snapshot: Summary, end: Lsn) -> str:
    """Build the command, for a hint, that recovers from this snapshot up to ``end`` in its part of the log."""
    return f"threefold recover --to {end} --snapshot {original(snapshot.id)}"


async def check_not_superseded(
    stores: Mapping[str, ObjectStore], keyring: Keyring, plan: ReplayPlan, note: Callable[[str], None]
) -> None:
    """Refuse to recover "the newest state" from a part of the log that a later database system has replaced.

    Such a system is accepted after pg_upgrade, for example. The log itself shows that, except before the new part has
    begun, and on a single store that has missed it. So the notice of the upgrade is read. Raises Refused; an upgrade
    that is still in progress only gives a note.
    """
    notice, _ = await find_notice(stores, keyring, _NOTICE_TIMEOUT_S)
    if notice.successor is not None and notice.ends(plan.snapshot.part):
        raise Refused(
            f"the log that was read ends before {notice.successor.reason}",
            hint=f"{last_state_command(plan.snapshot, plan.end)} gives the last state before that",
        )
    if notice.in_progress and notice.to_major != plan.snapshot.major:
        note(
            Doubt(
                f"{notice.sentence}: this is the last state of PostgreSQL {plan.snapshot.major}; the stores have no "
                "changes of a cluster that is not accepted yet"
            ).because(f"this is the last state of PostgreSQL {plan.snapshot.major}, whose upgrade is not accepted yet")
        )


def stopped_note(report: LeaderReport) -> str:
    """Return the note that the DRaaS server had stopped, so that the stores lack any later changes.

    The leader's last beacon, ``report``, is the only trace of a pg_upgrade that was neither announced nor accepted.
    """
    why = f" ({report.reason})" if report.reason else ""
    return InResult(
        f"Threefold stopped at {report.at.isoformat(' ', 'seconds')}{why}: the stores lack any later change, "
        "for example after pg_upgrade"
    )


def programs_for(snapshot: Summary, newest_major: int, find: Callable[[int], Binaries]) -> Binaries:
    """Find the PostgreSQL programs of the snapshot's major version.

    Raises NotFound or BadInput if they are missing. If the snapshot is from before an upgrade to ``newest_major``, the
    error explains why the older version is needed.
    """
    try:
        return find(snapshot.major)
    except (NotFound, BadInput) as error:
        if snapshot.major == newest_major:
            raise
        message = f"the database ran on PostgreSQL {snapshot.major} at this recovery point: {error.message}"
        raise BadInput(message, hint=error.hint) from None

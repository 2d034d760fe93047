"""Says what will stop the protection while there is time to prevent it: the role, certificates and slots. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from threefold.kernel.output.finding import Finding, Origin, Severity, Trait
from threefold.kernel.output.sql_text import identifier, literal
from threefold.kernel.output.words import duration, size
from threefold.postgres.server.slot_limits import left_for_slot

NOTICE: Final = timedelta(days=14)
ROLE: Final = "role"
SLOTS: Final = "slots"
CERTIFICATE: Final = "certificate/"
_STOPS: Final = "saves that wait for Threefold stop with the next new connection, for example after a restart"
_MANY_CHECKPOINTS: Final = 4  # times max_wal_size

# By subject: its warning, or None if it was examined and is in order. An absent subject is unknown.
Forecast = Mapping[str, Finding | None]


@dataclass(frozen=True, slots=True)
class Slot:
    """A replication slot of the primary, with the WAL that it keeps.

    ``retained`` is that WAL in bytes. ``safe`` is how many more bytes it may keep before PostgreSQL gives it up, and
    None without a limit.
    """

    name: str
    active: bool
    retained: float
    safe: float | None


@dataclass(frozen=True, slots=True)
class PrimaryOutlook:
    """The facts about the primary from which future failures are predicted: the role's password, slots and disk.

    ``expires_s`` is the time until the role's password ends, and None if it never does. ``free`` is the free space for
    pg_wal in bytes, and None if it is unknown.
    """

    role: str
    expires_s: float | None = None
    slots: Sequence[Slot] = ()
    max_wal_bytes: float = 2**30
    wal_per_second: float = 0.0
    free: float | None = None

    def room(self, slot: Slot) -> float | None:
        """Return how many more bytes of WAL the slot can keep, by its limit and the disk; None if neither is known."""
        return min((each for each in (slot.safe, self.free) if each is not None), default=None)


def of_rejected_login(message: str, hint: str) -> Finding:
    """Build the warning that Threefold's role cannot log in, so that commits stop with the next new connection."""
    cause = f"Threefold's role cannot log in, so {_STOPS}: {message}"
    return Finding(ROLE, Severity.WARNING, cause, hint, explained_by=(Origin.SERVICE,))


def of_primary(outlook: PrimaryOutlook, own_slot: str) -> Forecast:
    """Predict from the primary's facts whether the role's password expires soon, or a slot keeps too much WAL."""
    return {ROLE: _of_password(outlook), SLOTS: next(_of_slots(outlook, own_slot), None)}


def of_certificate(whose: str, ends: datetime, now: datetime) -> Finding | None:
    """Return a warning if the certificate of ``whose`` has ended or ends within `NOTICE`, and otherwise None."""
    if ends - now > NOTICE:
        return None
    when = f"ends in {duration((ends - now).total_seconds())}" if ends > now else "has ended"
    text = f"the certificate of {whose} {when} ({ends:%Y-%m-%d %H:%M} UTC): new connections fail after that"
    return Finding(
        CERTIFICATE + whose, Severity.WARNING, text, "renew it; `threefold storage serve` takes the new file by itself"
    )


def room_text(outlook: PrimaryOutlook, own_slot: str) -> str:
    """Say for how long the primary can keep the WAL that the stores lack, until it or the guard gives the slot up."""
    slot = next((each for each in outlook.slots if each.name == own_slot), None)
    if slot is None:
        return ""
    if (room := outlook.room(slot)) is None:
        daily = f", on average by {size(outlook.wal_per_second * 86400)} a day" if outlook.wal_per_second else ""
        return f"The primary's pg_wal grows without a limit meanwhile{daily}: watch its disk."
    if outlook.free is not None:
        room = min(room, left_for_slot(slot.retained, outlook.free, outlook.max_wal_bytes))
    then = "the protection needs a new snapshot"
    return f"The primary has room for {size(max(room, 0))} more WAL{_lasting(outlook, room)}; then {then}."


def _of_password(outlook: PrimaryOutlook) -> Finding | None:
    """Return a warning if the password of our role has expired or expires within `NOTICE`, and otherwise None."""
    if outlook.expires_s is None or outlook.expires_s > NOTICE.total_seconds():
        return None
    when = f"expires in {duration(outlook.expires_s)}" if outlook.expires_s > 0 else "has expired"
    hint = f"on the primary: ALTER ROLE {identifier(outlook.role)} VALID UNTIL 'infinity';"
    return Finding(ROLE, Severity.WARNING, f"the password of role {outlook.role} {when}: after that, {_STOPS}", hint)


def _of_slots(outlook: PrimaryOutlook, own_slot: str) -> Iterator[Finding]:
    """Yield a warning for each slot that will fill the disk, or is ours and near its limit; the largest first."""
    for slot in sorted(outlook.slots, key=lambda each: -each.retained):
        room = outlook.room(slot)
        if _will_fill_disk(slot, outlook):
            left = "" if room is None else f"; {size(room)} are free{_lasting(outlook, room)}"
            warning = _kept_wal(slot, own_slot).extended(after=f", and will fill the primary's disk{left}")
            yield replace(warning, traits=(Trait.FILLS_DISK,))
        elif slot.name == own_slot and slot.safe is not None and slot.safe < slot.retained > outlook.max_wal_bytes:
            left = f"{size(max(slot.safe, 0))}{_lasting(outlook, slot.safe)}"
            yield _kept_wal(slot, own_slot).extended(after=f"; PostgreSQL gives it up after another {left}")


def _kept_wal(slot: Slot, own_slot: str) -> Finding:
    """Begin the warning about a slot: how much WAL it keeps, and how to end that."""
    cause = f"replication slot {slot.name} keeps {size(slot.retained)} of WAL"
    if slot.name != own_slot:
        drop = f"if no program needs it, on the primary: SELECT pg_drop_replication_slot({literal(slot.name)});"
        return Finding(SLOTS, Severity.WARNING, cause, drop)
    return Finding(
        SLOTS,
        Severity.WARNING,
        cause,
        "let Threefold catch up, or give the primary more room",
        plain_cause=f"PostgreSQL keeps {size(slot.retained)} of WAL for Threefold",
    )


def _will_fill_disk(slot: Slot, outlook: PrimaryOutlook) -> bool:
    """Decide whether nothing but the disk limits a replication slot, and it keeps more WAL than is normal."""
    if slot.safe is not None and (outlook.free is None or slot.safe < outlook.free):
        return False
    usual = outlook.max_wal_bytes * (_MANY_CHECKPOINTS if slot.active else 1)
    return slot.retained > usual or (outlook.free is not None and slot.retained > outlook.free / _MANY_CHECKPOINTS)


def _lasting(outlook: PrimaryOutlook, room: float) -> str:
    """Put into words how long ``room`` bytes last at the average rate of WAL. Returns "" if the rate is unknown."""
    return (
        f", about {duration(max(room, 0) / outlook.wal_per_second)} at the average rate"
        if outlook.wal_per_second
        else ""
    )

"""The sections for the life of a snapshot: [snapshot], [retention] and [locks].

[snapshot] says how much of the uplink, the disk and the memory a snapshot may use, and when one is added. [retention]
says how long objects are kept, and [locks] how long they cannot be deleted.
"""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Annotated, Final, Literal

from pydantic import BeforeValidator, ByteSize, Field, TypeAdapter, model_validator

from threefold.kernel.errors import BadInput
from threefold.kernel.machine.snapshot_memory import MIN_LIMIT_BYTES
from threefold.kernel.network.rate_limit import rate_of
from threefold.kernel.output.words import size
from threefold.settings.sections.values import Duration, Section, clean, duration

_MIN_RATE: Final = 32_000  # a lower one usually lacks its unit, and the snapshot would never end
_MIN_REPLAY: Final = timedelta(seconds=1)

_MAX_LOCK_PERIOD = timedelta(days=3650)


def snapshot_rate(text: str) -> float | None:
    """Parse a snapshot's rate limit like `rate_of`. Raises BadInput, also for a rate below the minimum."""
    rate = rate_of(text)
    if rate is not None and rate < _MIN_RATE:
        raise BadInput(
            f"invalid rate {text!r}: the minimum is 32kB/s", hint="give a higher rate with its unit, as in 20MB/s"
        )
    return rate


def rate_limit(value: object) -> float | None:
    """Read a limit on the rate, in bytes a second; None for no limit. Raises ValueError."""
    try:
        return None if value is None else snapshot_rate(str(clean(value)))
    except BadInput as error:
        raise ValueError(f"{error.message}; {error.hint}") from None


def _replay_limit(value: object) -> timedelta | None:
    """Read the limit on the time to replay the log; None for "off". Raises ValueError."""
    if value is None or str(clean(value)).lower() == "off":
        return None
    try:
        limit = duration(value)
    except ValueError:
        raise ValueError(f'not a duration: {value!r}; write a number and a unit, such as 5m, or "off"') from None
    if limit < _MIN_REPLAY:
        raise ValueError('it must be at least 1s; write "off" for no limit')
    return limit


def memory_limit(value: object) -> int | None:
    """Read the limit on a snapshot's memory, in bytes; None for "auto". Raises ValueError."""
    text = str(clean(value)).strip()
    if value is None or text.lower() == "auto":
        return None
    if not re.fullmatch(r"[0-9]{1,15}(\.[0-9]+)? *([kmgt]i?)?b?", text, re.IGNORECASE):
        raise ValueError(f'not a size: {value!r}; write a number and a unit, such as "200MB", or "auto"')
    limit = int(TypeAdapter(ByteSize).validate_python(text.lower().removesuffix("b") + "b"))
    if limit < MIN_LIMIT_BYTES:
        raise ValueError(
            f'a snapshot needs at least {size(MIN_LIMIT_BYTES)}, and this is {size(limit)}; write, for example, "200MB"'
        )
    return limit


_MemoryLimit = Annotated[int | None, BeforeValidator(memory_limit)]
_Rate = Annotated[float | None, BeforeValidator(rate_limit)]
_ReplayLimit = Annotated[timedelta | None, BeforeValidator(_replay_limit)]


class SnapshotSection(Section):
    """The limits of every snapshot, whichever process starts it, and the limit on the log between two of them.

    `threefold snapshot --rate` and `--read-rate` override the rates, also with `unlimited`.
    """

    rate: _Rate = Field(
        default=None,
        description="The average rate to each store, such as `20MB/s`; at least 32kB/s. The uplink carries three "
        "times that. Absent: no limit.",
    )
    read_rate: _Rate = Field(
        default=None,
        description="The same for reading from PostgreSQL, before compression. It spares the server's disk. Absent: "
        "no limit.",
    )
    commits_first: bool = Field(
        default=True,
        description="Slow down while the uplink is full. This needs Linux. Set `rate` instead behind a proxy, and on "
        "a link that drops packets instead of queueing them.",
    )
    max_memory: _MemoryLimit = Field(
        default=None,
        description="The most [memory](docs/reference/sizing.md#memory) that a snapshot uses, such as `200MB`; at "
        "least 120MB. If the database needs more, the snapshot is refused with a value that fits. `auto` never "
        "refuses. Absent: auto.",
    )
    max_replay: _ReplayLimit = Field(
        default=timedelta(minutes=5),
        description="The protection service [takes a snapshot](docs/reference/recovery-time.md) when the log since "
        "the last one would take longer to replay: at least 1s, or `off`.",
    )

    @property
    def max_replay_s(self) -> float | None:
        return None if self.max_replay is None else self.max_replay.total_seconds()


class RetentionSection(Section):
    """How long recovery points are kept. [`threefold prune`](docs/howto/prune-old-snapshots.md) deletes all others."""

    pitr: Duration = Field(
        default=timedelta(days=7),
        description="Every moment of this period before the newest snapshot can be recovered. For earlier moments, "
        "see `[system] log_between_copies`.",
    )
    daily: int = Field(default=7, ge=0, description="For how many days the last snapshot of the day is kept.")
    weekly: int = Field(default=4, ge=0, description="For how many weeks the last snapshot of the week is kept.")
    monthly: int = Field(default=12, ge=0, description="For how many months the last snapshot of the month is kept.")
    yearly: int = Field(
        default=0,
        ge=0,
        description="For how many years the last snapshot of the year is kept, always as a single moment.",
    )
    grace: Duration = Field(
        default=timedelta(hours=24),
        description="The least time between the run that marks an object as not needed and the run that deletes it.",
    )
    repack_below: float = Field(
        default=0.5,
        ge=0,
        lt=1,
        description="`threefold prune` repacks a pack when less than this fraction of it is needed, so that the rest "
        "can be deleted. 0: never.",
    )
    repack_least_mib: int = Field(
        default=64,
        ge=0,
        description="The least space that a repack has to free on each store, in MiB. Otherwise it is not done.",
    )
    repack_most_mib: int = Field(
        default=16384, ge=1, description="The most data that one run repacks on each store, in MiB."
    )


class LocksSection(Section):
    """[Retention locks](docs/howto/survive-an-attack.md): the stores refuse to delete what a recovery needs."""

    period: Duration = Field(
        default=timedelta(0),
        description="How long the stores lock an object, at most 3650d. The locks are extended while the object is "
        "needed. 0s: no locks.",
    )
    mode: Literal["compliance", "governance"] = Field(
        default="compliance",
        description="With `compliance`, no user can end a lock early. With `governance`, a special permission can. "
        "Never grant it to the access keys in this file.",
    )

    @model_validator(mode="after")
    def _limited_period(self) -> LocksSection:
        if self.period > _MAX_LOCK_PERIOD:
            raise ValueError(
                "a lock can last at most 3650d, because a lock that was set by mistake cannot be shortened"
            )
        return self

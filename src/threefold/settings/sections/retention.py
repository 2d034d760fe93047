"""[retention] and [locks] of threefold.toml: how long objects are kept, and how long they cannot be deleted."""

from __future__ import annotations

from datetime import timedelta
from typing import Literal

from pydantic import Field, model_validator

from threefold.settings.sections.values import Duration, Section

_MAX_LOCK_PERIOD = timedelta(days=3650)


class Retention(Section):
    """How long recovery points are kept. [`threefold prune`](docs/reference/prune.md) deletes all others."""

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


class Locks(Section):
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
    def _limited_period(self) -> Locks:
        if self.period > _MAX_LOCK_PERIOD:
            raise ValueError(
                "a lock can last at most 3650d, because a lock that was set by mistake cannot be shortened"
            )
        return self

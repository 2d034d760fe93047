"""The section [failover]: when the recovery site takes over."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Literal

from pydantic import Field

from threefold.kernel import local_files
from threefold.settings.sections.values import Duration, Section


class Failover(Section):
    """When the primary's site is given up, whether a person confirms the switch, and when commits wait."""

    policy: Literal["automatic", "confirm", "manual"] = Field(
        default="confirm",
        description="With `automatic`, the recovery site takes over by itself. With `confirm`, it waits for "
        "`threefold failover`. With `manual`, it only reports.",
    )
    stall: Duration = Field(
        default=timedelta(seconds=30),
        description="How long a primary may be unresponsive, while its host answers, before it is given up.",
    )
    process_gone: Duration = Field(
        default=timedelta(seconds=2),
        description="How long a primary's host may refuse connections before the primary is given up.",
    )
    site_gone: Duration = Field(
        default=timedelta(seconds=8),
        description="How long a site may be unreachable for every observer before it is given up.",
    )
    overdue: Duration = Field(
        default=timedelta(seconds=60),
        description="An automatic switch is abandoned when the recovery site's agent has been silent for this time, "
        "and the primary serves again.",
    )
    strict: bool = Field(
        default=True,
        description="After a switch, commits wait for two stores. With false they return at once, and a second "
        "disaster can lose the first ones.",
    )
    without_quorum: Literal["block", "spool"] = Field(
        default="block",
        description="While fewer than two stores answer, `block` lets commits wait. `spool` confirms them once they "
        "are on the DRaaS server's disk, and a disaster in that time loses them.",
    )
    spool_dir: Path = Field(
        default=Path(local_files.SPOOL),
        description="The spool's folder. It has to be on a disk that outlives the DRaaS server.",
    )
    spool_max_mib: int = Field(
        default=4096, ge=16, description="The maximum size of the spool, in MiB. When it is full, commits wait."
    )

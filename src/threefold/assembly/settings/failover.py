"""The section [failover]: when the recovery site takes over."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Literal

from pydantic import Field

from threefold.assembly.settings.values import Duration, Section
from threefold.kernel import local_files


class Failover(Section):
    """When the primary's site is given up, whether a person confirms the switch, and when commits wait."""

    policy: Literal["automatic", "confirm", "manual"] = Field(
        default="confirm",
        description="automatic: the recovery site takes over by itself. confirm: it proposes the switch, and a person "
        "confirms with `threefold failover`. manual: it only reports what it sees.",
    )
    stall: Duration = Field(
        default=timedelta(seconds=30),
        description="How long a primary may be unresponsive, while its host answers, before it is given up. A "
        "duration.",
    )
    process_gone: Duration = Field(
        default=timedelta(seconds=2),
        description="How long a primary's host may refuse connections before the primary is given up. A duration.",
    )
    site_gone: Duration = Field(
        default=timedelta(seconds=8),
        description="How long a site may be unreachable for every observer before it is given up. A duration.",
    )
    overdue: Duration = Field(
        default=timedelta(seconds=60),
        description="A switch that the recovery site's agent started by itself is abandoned when that agent has been "
        "silent for this time and the primary serves again. A duration.",
    )
    strict: bool = Field(
        default=True,
        description="After a switch, commits wait until the new primary is protected by two of three stores. false: "
        "they return immediately; a second disaster before the protection is back loses them.",
    )
    without_quorum: Literal["block", "spool"] = Field(
        default="block",
        description="What happens while fewer than two stores answer. block: commits wait. spool: the stores record "
        "RPO > 0, then commits are confirmed once they are on the DRaaS server's disk; a disaster during this time "
        "loses them.",
    )
    spool_dir: Path = Field(
        default=Path(local_files.SPOOL),
        description="The spool's folder. It has to be on a disk that outlives the DRaaS server.",
    )
    spool_max_mib: int = Field(
        default=4096, ge=16, description="The maximum size of the spool, in MiB. When it is full, commits wait."
    )

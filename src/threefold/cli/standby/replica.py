"""`threefold standby --datadir`: a method for Patroni's create_replica_methods."""

from __future__ import annotations

from pathlib import Path

from threefold.cli.standby.options import StandbyOptions
from threefold.features.standby.copy import CopyDeps
from threefold.features.standby.replica import make_replica
from threefold.kernel.errors import BadInput
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.output.words import size
from threefold.settings.components import open_parts


async def create_replica(given: StandbyOptions, folder: Path) -> None:
    if given.site or given.rebuild:
        raise BadInput("--datadir excludes --site and --rebuild", hint="remove them from Patroni's method")
    if not given.connstring:
        raise BadInput("--connstring is required with --datadir", hint="remove no_leader from Patroni's method")
    keep_large_blocks()
    # The verb "standby" would register this command as a site's agent.
    async with open_parts(given.settings, verb="recover") as parts:
        with given.output.progress() as progress:
            deps = CopyDeps(parts.stores, parts.keyring, parts.clock, progress, parts.binaries)
            made = await make_replica(deps, folder, source=given.connstring, wal_dir=given.wal_dir)
    given.output.result(
        {
            "into": folder,
            "snapshot": made.snapshot.id,
            "timeline": made.timeline,
            "wal": {"start": made.start, "end": made.end},
        },
        f"[bold]{folder}[/] contains a replica from the stores: snapshot {made.snapshot.id} "
        f"({size(made.snapshot.size)}), and the log up to {made.end}.",
    )

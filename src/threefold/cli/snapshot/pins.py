"""`threefold snapshot --pin` and `--unpin`: keeps a snapshot under a name, and ends that."""

from __future__ import annotations

from rich.markup import escape

from threefold.cli.shared.terminal_format import moment
from threefold.cli.snapshot.options import SnapshotOptions
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.protect.components import Components, check_membership
from threefold.protect.leader.production_choice import require_production
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.revisions import original
from threefold.upkeep.prune.pinning import Pinning
from threefold.upkeep.prune.prune_wiring import renewal_of


def pinning_of(parts: Components) -> Pinning:
    """Return the access to a system's pins."""
    return Pinning(Vault(parts.stores, parts.keyring, parts.clock), parts.registry.gate)


async def change_pin(given: SnapshotOptions) -> None:
    """Pin a stored snapshot, or remove a pin. Neither needs the database."""
    if given.unpin is not None:
        if given.pin is not None or given.existing is not None:
            raise BadInput("--unpin cannot be combined with --pin or --existing", hint="run two commands")
        await _unpin(given, given.unpin)
    elif given.pin is not None and given.existing is not None:
        await _pin_existing(given, given.pin, given.existing)
    else:
        raise BadInput("--existing requires --pin", hint="add --pin NAME")


async def pin_taken(name: str, parts: Components, snapshot: str) -> str:
    """Pin the snapshot that this command has taken, and return the lines that say so."""
    try:
        await pinning_of(parts).pin(name, snapshot)
        await check_membership(parts)
    except ThreefoldError as error:
        error.message = f"snapshot {snapshot} is stored, but {error.message}"
        raise
    return _pinned_text(name)


async def _pin_existing(given: SnapshotOptions, name: str, snapshot: str) -> None:
    """Pin a stored snapshot, and renew the retention locks, because its own may have been left to end."""
    async with given.open("snapshot") as parts:
        summary = await pinning_of(parts).pin(name, snapshot)
        await check_membership(parts)
        if renewal := renewal_of(parts, once=True):
            for store, why in (await renewal.run_pass()).why.items():
                given.output.warn(f"not all objects are locked on {store}: {why}")
    given.output.result(
        {"id": original(summary.id), "taken": summary.stopped, "pin": name},
        f"Snapshot {original(summary.id)} was taken {moment(summary.stopped)}.",
        _pinned_text(name),
    )


async def _unpin(given: SnapshotOptions, name: str) -> None:
    """Remove a pin. Like a prune, that is refused in the folder of a replaced server or a copy."""
    async with given.open("snapshot") as parts:
        await require_production(parts, "remove a pin")
        snapshot = await pinning_of(parts).unpin(name)
        await check_membership(parts)
    given.output.result(
        {"id": snapshot, "unpinned": name},
        f"The pin {name} is removed from snapshot {snapshot}.",
        escape("A prune deletes that snapshot unless [retention] or another pin keeps it."),
    )


def _pinned_text(name: str) -> str:
    """Say what a new pin does, and how to use it."""
    return (
        "It is pinned, and stays until the pin is removed. To recover it:\n"
        f"  threefold recover --to pin:{name} --into DIR"
    )

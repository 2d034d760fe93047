"""`threefold status --accept-loss`: records the decision to go on without the commits that a new primary lacks."""

from __future__ import annotations

import getpass
import os
import socket
from dataclasses import replace

from rich.markup import escape

from threefold.cli.status.options import StatusOptions
from threefold.health.status.json_form import loss_json
from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import sentence
from threefold.protect.reports.lost_commits import describe
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.storage.quorum.recovery_reader import read_extent


async def accept_loss(given: StatusOptions) -> None:
    if given.check or given.all_systems:
        raise BadInput("--accept-loss cannot be combined with --check or --all", hint="name the system with --system")
    async with given.open("status") as parts:
        stored = StoredLosses(parts.stores, parts.keyring, parts.clock)
        losses = await stored.read((await read_extent(parts.stores, parts.keyring, parts.clock)).earlier)
        loss = next(
            (each for each in losses if each.id == given.accept_loss and (each.undecided or each.accepted)), None
        )
        if loss is None:
            undecided = ", ".join(str(each.id) for each in losses if each.undecided)
            hint = f"undecided: {undecided}; `threefold status` describes them" if undecided else "no loss is undecided"
            raise BadInput(f"loss {given.accept_loss} not found", hint=hint)
        accepted = await stored.accept(loss, f"{_user()} on {socket.gethostname()}")
    given.output.report(
        {"loss": loss_json(replace(loss, accepted=accepted))},
        escape(sentence(describe(loss))),
        f"Accepted by {escape(accepted.by)} at {accepted.at}.",
        "`threefold prune` may now delete what recovers this loss, as \\[retention] allows.",
    )


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        return f"user {os.getuid()}"

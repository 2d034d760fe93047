"""Reads what a server says about itself, and lets it remember two facts, as replication slots that keep no WAL.

    {slot}_copy_{timeline}    the primary has seen production alive on another server
    {slot}_chosen_{number}    a person has chosen it as production, in the choice with this number

A slot survives a restart, and every process of Threefold sees it, on any host. Base backups and replicas lack it.
Creating one needs no commit, so it also works while commits wait. Patroni drops slots that it does not know.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final
from zlib import crc32

from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.production.origin import origin_of
from threefold.protect.production.standing import DescribedServer
from threefold.protect.production.succession import Chain, choices_in_force, next_choice

_MAX_PREFIX: Final = 48  # the name of a slot has at most 63 characters


@dataclass(frozen=True, slots=True)
class ServerMarks:
    """The marks of the system whose DRaaS server streams from ``slot``."""

    slot: str

    def copy(self, timeline: int) -> str:
        """Return the name of the mark of a copy. A later promotion of the server makes it invalid."""
        return f"{self._prefix}_copy_{timeline}"

    def chosen(self, number: int) -> str:
        """Return the name of the mark of a person's choice (`next_choice`)."""
        return f"{self._prefix}_chosen_{number}"

    def added_to(self, server: DescribedServer, slots: Collection[str]) -> DescribedServer:
        """Return ``server`` with the facts that the names of its replication slots stand for."""
        endings = {int(ending) for name in slots if (ending := name.rpartition("_")[2]).isdecimal()}
        chosen_for = frozenset(number for number in endings if self.chosen(number) in slots)
        return replace(server, met_production=self.copy(server.timeline) in slots, chosen_for=chosen_for)

    async def read_server(self, link: ReplicationLink, chain: Chain) -> DescribedServer:
        """Ask the server at ``link`` who it is, and for the marks that matter with this chain."""
        server = await identify_server(link)
        numbers = [next_choice(chain), *choices_in_force(chain, server.system)]
        names = [self.copy(server.timeline), *map(self.chosen, numbers)]
        return self.added_to(server, [name for name in names if await link.read_slot(name)])

    @property
    def _prefix(self) -> str:
        """Return the name of the system's slot, or a short form of a long one."""
        return self.slot if len(self.slot) <= _MAX_PREFIX else f"threefold_{crc32(self.slot.encode()):08x}"


async def identify_server(link: ReplicationLink) -> DescribedServer:
    """Ask the server at ``link`` for its system, its timeline and its origin, without its marks."""
    # In this order, a promotion between the two questions cannot make a primary appear on its former timeline.
    takes_writes = await link.show("in_hot_standby") == "off"
    identity = await link.identify()
    origin = origin_of(await link.timeline_history(identity.timeline))
    return DescribedServer(
        identity.system_id, identity.timeline, origin, takes_writes=takes_writes, wal_end=int(identity.flushed)
    )

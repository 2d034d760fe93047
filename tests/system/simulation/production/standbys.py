"""The two other processes that confirm commits, each reduced to the decision whether it may act for its server."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

from tests.system.simulation.production.checker import Checker
from tests.system.simulation.production.log import Log
from tests.system.simulation.production.machine import SLOT, Link, Machine
from tests.system.simulation.production.stores import KEYRING
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.protect.files.storing import primary_link
from threefold.protect.guard.records import knowledge_of
from threefold.protect.primary.active_site import ActiveSite
from threefold.protect.production import stored_chain
from threefold.protect.production.server_marks import ServerMarks, identify_server
from threefold.protect.production.stored_chain import StoredChain
from threefold.protect.reports.leader_beacon import find_leader, read_leader


async def ask_guard(machine: Machine, log: Log, checker: Checker, clock: Clock) -> bool:
    """Let the guard read the stores, check its decision, and return whether it would confirm. Raises Unavailable."""
    link: Any = Link(machine)
    title, disk, epochs = checker.title, link.disk, set(machine.streams)
    was_replaced = checker.is_replaced(disk)
    await _listen(machine, link, log, checker)
    leader, is_certain = await find_leader(machine.line.stores, KEYRING)
    if not is_certain:
        raise Unavailable("too few stores answer")
    chain = await StoredChain(machine.line.stores, KEYRING, clock).read(disk.knowledge.chain)
    machine.change(knowledge=link.disk.knowledge.updated(knowledge_of(ActiveSite("", None), leader, chain)))
    server = ServerMarks(SLOT).added_to(await identify_server(link), link.disk.slots)
    refusal = link.disk.knowledge.deposed(server)
    if was_replaced and title == checker.title and not checker.is_chosen(link.disk):
        checker.require(refusal, f"replaced: the guard of {machine} confirms")
    if any(map(log.is_open, epochs)):
        checker.require(not refusal, f"stopped: the guard of {machine} refuses: {refusal}")
    return not refusal


async def _listen(machine: Machine, link: Any, log: Log, checker: Checker) -> None:
    """Let the guard ask each store alone, and check the decision that it would keep if nothing else could be read."""
    title, line, epochs = checker.title, machine.line, set(machine.streams)
    holders = [name for name, store in line.target.contents.items() if checker.title_record in store.objects.items()]
    was_replaced, cut = checker.is_replaced(link.disk), set(line.cut)
    heard = await asyncio.gather(*(stored_chain.records_on(store, KEYRING) for store in line.stores.values()))
    machine.change(knowledge=link.disk.knowledge.with_heard(itertools.chain.from_iterable(heard)))
    server = ServerMarks(SLOT).added_to(await identify_server(link), link.disk.slots)
    refusal = link.disk.knowledge.deposed(server)
    has_reached = set(holders) - cut - line.cut - {line.target.emptied}
    if was_replaced and has_reached and title == checker.title and not checker.is_chosen(link.disk):
        checker.require(refusal, f"replaced: the guard of {machine} confirms, although it reaches {has_reached}")
    if cut and link.disk.knowledge.epoch in epochs and log.is_open(link.disk.knowledge.epoch):
        checker.require(not refusal, f"stopped: one store holds the guard of {machine}: {refusal}")


async def ask_files_agent(machine: Machine, checker: Checker) -> bool:
    """Let the files agent read the beacon, check its decision, and return whether it would write."""
    link: Any = Link(machine)
    leader = await read_leader(machine.line.stores, KEYRING)
    if leader is None or not await primary_link._leads(leader, link):
        return False
    is_led = checker.postmasters.get(leader.epoch) == link.started
    checker.require(is_led, f"files: {machine} writes into the history of {leader.host}")
    return True

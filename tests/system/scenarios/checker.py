"""Compares the ledgers of all clients with the content of the database.

- *Lost*: an acknowledged change is missing. This also detects an isolated site that continued to acknowledge, because
  its changes are not in the history that won.
- *Duplicated*: a change exists twice.
- *Reordered*: an entry is not at its acknowledged position, or follows an entry that was only sent after it had been
  acknowledged.
- *Invented*: a change exists that no client has sent.
- *Torn*: the balances do not match the transfers.
- *Two active sites*: a change was sent to an older timeline after a newer one had acknowledged a change, and was
  acknowledged there. If it was sent before, only its reply was late, which is correct.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any


@dataclass(frozen=True, slots=True)
class Attempt:
    kind: str
    to: Any
    at: float


@dataclass(frozen=True, slots=True)
class Ack:
    position: int
    timeline: int
    site: str
    at: float


@dataclass(slots=True)
class Ledger:
    """The records of all clients."""

    tried: dict[str, Attempt] = field(default_factory=dict)
    acked: dict[str, Ack] = field(default_factory=dict)

    def add(self, text: str) -> None:
        """Adds the lines of one client. A last line that was cut off by a kill is ignored."""
        for line in text[: text.rfind("\n") + 1].splitlines():
            record = json.loads(line)
            if "try" in record:
                self.tried[record["try"]] = Attempt(record["kind"], record["to"], record["at"])
            else:
                self.acked[record["ack"]] = Ack(record["position"], record["timeline"], record["site"], record["at"])

    def acks_since(self, at: float, site: str | None = None) -> list[Ack]:
        """Returns the acknowledgements after that time, sorted by it."""
        found = [ack for ack in self.acked.values() if ack.at > at and site in {None, ack.site}]
        return sorted(found, key=lambda ack: ack.at)

    def longest_gap(self, since: float) -> float:
        """Returns the longest time without an acknowledgement."""
        times = [since, *(ack.at for ack in self.acks_since(since))]
        return max((b - a for a, b in pairwise(times)), default=0.0)


@dataclass(frozen=True, slots=True)
class Content:
    """The content of the database."""

    entries: list[tuple[int, int, str]]  # key, position, item
    transfers: list[tuple[str, int, int, int]]  # item, debtor, creditor, amount
    balances: dict[int, int]


def check(ledger: Ledger, content: Content, *, balance: int) -> list[str]:
    """Returns the errors, or nothing if the content is correct. ``balance``: of each account at the start."""
    return [
        *_missing(ledger, content),
        *_order(ledger, content),
        *_money(content, balance),
        *_two_sites(ledger),
    ]


def _missing(ledger: Ledger, content: Content) -> Iterable[str]:
    stored = Counter([item for _, _, item in content.entries] + [item for item, *_ in content.transfers])
    lost = [item for item in ledger.acked if item not in stored]
    if lost:
        sites = Counter(f"{ledger.acked[item].site} on timeline {ledger.acked[item].timeline}" for item in lost)
        of = f"{len(lost)} of {len(ledger.acked)}"
        yield f"{of} acknowledged changes are lost, such as {lost[:3]}, acknowledged by {dict(sites)}"
    twice = [item for item, times in stored.items() if times > 1]
    if twice:
        yield f"{len(twice)} changes are duplicated, such as {twice[:3]}"
    invented = [item for item in stored if item not in ledger.tried]
    if invented:
        yield f"{len(invented)} changes were never sent, such as {invented[:3]}"


def _order(ledger: Ledger, content: Content) -> Iterable[str]:
    misplaced, late = [], []
    newest: dict[int, float] = {}  # for each list: when the newest entry so far was sent
    for key, position, item in sorted(content.entries):
        tried, ack = ledger.tried.get(item), ledger.acked.get(item)
        if ack is not None and ack.position != position:
            misplaced.append(f"{item}: acknowledged at {ack.position}, stored at {position}")
        if ack is not None and ack.at < newest.get(key, 0.0):
            late.append(item)
        if tried is not None:
            newest[key] = max(newest.get(key, 0.0), tried.at)
            if tried.kind != "append" or tried.to != key:
                misplaced.append(f"{item}: sent for list {tried.to}, stored in list {key}")
    if misplaced:
        yield f"{len(misplaced)} entries are at a wrong position: {misplaced[:3]}"
    if late:
        yield f"{len(late)} entries follow one that was sent after their acknowledgement: {late[:3]}"


def _money(content: Content, balance: int) -> Iterable[str]:
    expected = dict.fromkeys(content.balances, balance)
    for _, debtor, creditor, amount in content.transfers:
        expected[debtor] -= amount
        expected[creditor] += amount
    wrong = {
        account: (content.balances[account], due)
        for account, due in expected.items()
        if content.balances[account] != due
    }
    if wrong:
        yield f"balances do not match the transfers (stored, expected): {wrong}"


def _two_sites(ledger: Ledger) -> Iterable[str]:
    first: dict[int, float] = {}
    for ack in ledger.acked.values():
        first[ack.timeline] = min(first.get(ack.timeline, ack.at), ack.at)
    late = []
    for item, ack in ledger.acked.items():
        newer = min((at for timeline, at in first.items() if timeline > ack.timeline), default=None)
        if newer is not None and ledger.tried[item].at > newer:
            late.append(item)
    if late:
        yield f"two sites acknowledged at the same time: {len(late)} changes on an older timeline, such as {late[:3]}"

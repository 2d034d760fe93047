"""Checks that each store still refuses to create an object that exists, with one request for a store that does.

A store can lose that property after its probe (storage/stores/probe.py), as Ceph does when versioning is switched on.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import CreateResult, ObjectStore, Unknown

KIND: Final = "store-create-once"
KEY: Final = "beacons/checks"
_BODY: Final = b"Threefold tests that this object cannot be created again.\n"
_TIMEOUT_S: Final = 10.0
_ATTEMPTS: Final = 3  # the first one creates an absent object, and the store may be emptied before the second


def remedy_for(store: str) -> Remedy:
    """Say what to do about a store that overwrites objects."""
    undo = "undo the change at that store, such as versioning on Ceph or a new proxy"
    return Remedy(f"{undo}, or run ", Command("store replace", store, "URL").quoted)


async def check_stores(stores: Mapping[str, ObjectStore]) -> list[Finding]:
    """Return a finding for each store."""
    answers = await answers_before_deadline(stores, _create_again, _TIMEOUT_S, wait_for_all=True)
    return [_finding(name, answers.get(name, Unknown("no answer in time"))) for name in stores]


async def _create_again(store: ObjectStore) -> CreateResult | Unknown:
    for _ in range(_ATTEMPTS):
        if (answer := await store.create(KEY, _BODY)) is not CreateResult.CREATED:
            return answer
    return CreateResult.CREATED


def _finding(store: str, answer: CreateResult | Unknown) -> Finding:
    name = f"{KIND}/{store}"
    if isinstance(answer, Unknown):
        return Finding(name, Severity.UNKNOWN, f"store {store}: {answer.reason}")
    if answer is CreateResult.EXISTS:
        return Finding(name, Severity.OK, f"store {store} refuses a second create of an object")
    cause = f"store {store} overwrites an object instead of refusing its second create"
    return Finding(
        name,
        Severity.CRITICAL,
        cause,
        remedy_for(store),
        consequence="an old protection service cannot be fenced, so a take-over can lose saves",
        plain_consequence="an old protection service cannot be locked out, so a take-over can lose saves",
    )

"""The window that slot 0 declares: the appender keeps to it, and the take-overs of all versions lose nothing."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.sites.upgrading import RELEASED, earlier_build
from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.constants import WIDE_WINDOW, WINDOW
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.heirs import Heir
from threefold.storage.quorum.history import EarlierPart, Span, earlier_parts, encode_start, membership_of, window_of
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.objects import Codec, Header, LogObject, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.takeover import take_over
from threefold.storage.quorum.writer_limits import AppenderLimits

SCOPE = Scope(("S1", "S2", "S3"), Codec(Keyring(bytes(32)), 7), "0a" * 16)
START = Header(ObjectKind.START, 1, 0, SCOPE.writer, 1)
_RELEASED_TAKE_OVER = """
import asyncio, pickle, sys
from threefold.kernel.clock import SystemClock
from threefold.kernel.keys import Keyring
from threefold.quorum.driver import Driver
from threefold.quorum.objects import Codec
from threefold.quorum.takeover import Refused, Scope, take_over
from threefold.stores.memory import MemoryStore

for objects in pickle.load(sys.stdin.buffer):
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    for store in stores.values():
        store.objects |= objects
    scope = Scope(tuple(stores), Codec(Keyring(bytes(32)), 7), "0b" * 16)
    try:
        print(int(asyncio.run(Driver(stores, SystemClock()).run(take_over(scope, 2))).end))
    except Refused:
        print("refused")
    assert all(objects.items() <= store.objects.items() for store in stores.values())
"""


def _first(window: int) -> LogObject:
    return SCOPE.codec.encode(START, encode_start((), b"", window=window))


def _log(window: int, last: int, lost: int | None = None) -> dict[str, bytes]:
    """An epoch with one byte in each slot."""
    log = [_first(window)]
    for slot in range(1, last + 1):
        header = Header(ObjectKind.ENTRY, 1, slot, SCOPE.writer, 1, Lsn(slot - 1), Lsn(slot), log[-1].digest)
        log.append(SCOPE.codec.encode(header, b"x"))
    slots = {object_keys.slot_key(1, slot): entry.body for slot, entry in enumerate(log) if slot != lost}
    return {object_keys.epoch_key(1): b"a", **slots}


async def _end_after_take_over(objects: dict[str, bytes]) -> int:
    stores = {name: MemoryStore(name) for name in SCOPE.stores}
    for store in stores.values():
        store.objects |= objects
    found = await Driver(stores, SystemClock()).run(take_over(SCOPE, 2))
    assert found is not None
    return found.end


@pytest.mark.parametrize("members", [INITIAL_MEMBERSHIP, Membership(1, ("S1", "S2"), "S3", "S4")])
@pytest.mark.parametrize("earlier", [(), (EarlierPart((Span(1, 0, 1, Lsn(0), Lsn(0)),), 2, "", ""),)])
@pytest.mark.parametrize("heirs", [(), (Heir("b", "b", 1, ready=True, epoch=2),)])
def test_every_form_of_slot_0_declares_its_window(members, earlier, heirs) -> None:
    for window in (WINDOW, WIDE_WINDOW):
        first = SCOPE.codec.encode(START, encode_start((), b"", members, earlier, heirs, window=window))
        assert (window_of(first), membership_of(first), earlier_parts(first)) == (window, members, earlier)


@pytest.mark.parametrize("declared", [WINDOW, WIDE_WINDOW])
def test_the_appender_uses_the_declared_window_on_request(declared: int) -> None:
    appender = Appender(SCOPE, _first(declared), (), Lsn(0), AppenderLimits(entry_bytes=1))
    appender.offer(bytes(100))
    assert len(appender.poll(0.0)) == 3 * WINDOW
    appender.set_window(wide=True)
    assert len(appender.poll(0.0)) == 3 * (declared - WINDOW)
    assert appender.unsettled == declared


@pytest.mark.parametrize("window", [WINDOW, WIDE_WINDOW])
async def test_a_take_over_accepts_a_gap_only_within_the_declared_window(window: int) -> None:
    assert await _end_after_take_over(_log(window, 2 + window, lost=3)) == 2
    with pytest.raises(Refused, match="beyond the end"):
        await _end_after_take_over(_log(window, 3 + window, lost=3))


@pytest.mark.slow
@pytest.mark.parametrize("commit", [RELEASED, "900c2b04"])
def test_a_released_version_takes_over_the_whole_log_or_refuses(commit: str, tmp_path: Path) -> None:
    logs = pickle.dumps([_log(WIDE_WINDOW, 30), _log(WIDE_WINDOW, 10, lost=3), _log(WIDE_WINDOW, 30, lost=3)])
    environment = os.environ | {"PYTHONPATH": str(earlier_build(commit, tmp_path))}
    printed = subprocess.check_output([sys.executable, "-c", _RELEASED_TAKE_OVER], input=logs, env=environment)
    assert printed.split() == [b"30", b"2", b"refused"]

"""Large deferred requests are stored in pieces, listed without them, and limited. Small ones keep their format."""

from __future__ import annotations

import json
import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, cast
from urllib.parse import parse_qsl
from uuid import UUID

import pytest

from tests.support.crm.sent_files import MULTIPART, multipart
from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Unavailable
from threefold.storage.quorum.intake import StoreIntake
from threefold.storage.stores.store import Unknown
from threefold_crm.edge import deferrable
from threefold_crm.edge import deferred_requests as intake_pieces
from threefold_crm.edge.deferrable import Envelope, content_of
from threefold_crm.edge.deferred_requests import DeferrableRequest, DeferredRequests
from threefold_crm.edge.edge_errors import TooMany
from threefold_crm.model.permissions import Actor, UserRole

NOW = datetime(2026, 11, 24, 20, tzinfo=UTC)
ID = "00000000-0000-0000-0000-000000000007"
VERSION_1 = {
    "id": ID,
    "user": ID,
    "device": None,
    "customer": True,
    "method": "POST",
    "target": "/report",
    "media_type": "application/x-www-form-urlencoded",
    "body": "c3ViamVjdD1IaQ==",
    "key": "k",
    "proof": ID,
    "forget_at": str(NOW),
    "taken": str(NOW),
    "title": "Hi",
    "size": 10,
    "version": 1,
}
BODY = random.Random(1).randbytes(2 * deferrable.PIECE_BYTES + 5)
SMALL = Envelope.decode(json.dumps(VERSION_1).encode())
LARGE = replace(SMALL, body=BODY, size=len(BODY), media_type=MULTIPART).for_storing("first")


class Store(MemoryStore):
    away = False
    bytes_read = 0

    async def create(self, key: str, body: bytes) -> Any:
        return Unknown("away") if self.away else await super().create(key, body)

    async def read(self, key: str, **more: Any) -> Any:
        answer = Unknown("away") if self.away else await super().read(key, **more)
        self.bytes_read += len(answer) if isinstance(answer, bytes) else 0
        return answer

    async def list(self, *args: Any, **more: Any) -> Any:
        return Unknown("away") if self.away else await super().list(*args, **more)


class Clock(SystemClock):
    seconds = 0.0

    def monotonic(self) -> float:
        return self.seconds


def three_stores() -> tuple[list[Store], StoreIntake]:
    stores = [Store(name) for name in ("S1", "S2", "S3")]
    return stores, StoreIntake({each.name: each for each in stores}, Keyring(bytes(32)), SystemClock())


def test_an_envelope_without_pieces_has_the_format_of_version_1() -> None:
    assert SMALL.body == b"subject=Hi"
    assert json.loads(SMALL.for_storing("any").encode()) == VERSION_1


@pytest.mark.parametrize(
    ("target", "media_type"),
    [
        ("/report", MULTIPART),
        ("/call", SMALL.media_type),
        (f"/records/accounts/{ID}/notes", SMALL.media_type),
        (f"/api/v1/queries/{ID}/attachments?name=a.bin", "application/octet-stream"),
    ],
)
def test_a_small_request_that_an_earlier_build_cannot_file_has_version_2(target: str, media_type: str) -> None:
    """Such a build would file a report without its files, and reject the others. It leaves version 2 alone."""
    envelope = replace(SMALL, target=target, media_type=media_type).for_storing("any")
    assert json.loads(envelope.encode())["version"] == 2
    assert Envelope.decode(envelope.encode()) == envelope


async def test_a_listing_reads_no_pieces_and_any_store_gives_the_body() -> None:
    stores, intake = three_stores()
    await intake_pieces.store_pieces(intake, LARGE)
    await intake.put(ID, LARGE.encode(), LARGE.same)
    deferral = DeferredRequests(cast("Any", None), SystemClock(), intake)
    await deferral.refresh()
    (listed,) = deferral.waiting.values()
    assert sum(each.bytes_read for each in stores) < 5000
    assert listed.asked == replace(LARGE, pieces="").asked
    stores[0].away = stores[1].away = True
    assert await intake_pieces.load_body(intake, listed) == BODY

    await stores[2].delete([f"intake/{LARGE.piece_names[1]}"])
    with pytest.raises(Unavailable):
        await intake_pieces.load_body(intake, listed)
    stores[0].away = stores[1].away = False
    await intake.remove(LARGE.piece_names[1])
    with pytest.raises(Damaged):
        await intake_pieces.load_body(intake, listed)


async def test_only_pieces_without_an_envelope_are_removed_after_an_hour() -> None:
    _, intake = three_stores()
    interrupted = replace(LARGE, id=UUID(int=8)).for_storing("second")
    for each in (LARGE, interrupted):
        await intake_pieces.store_pieces(intake, each)
    await intake.put(ID, LARGE.encode(), LARGE.same)
    clock = Clock()
    deferral = DeferredRequests(cast("Any", None), clock, intake)
    for clock.seconds, left in ((0, 7), (3000, 7), (3700, 4)):
        await deferral.refresh()
        assert len(await intake.names()) == left
    assert await intake.names() == {ID, *LARGE.piece_names}


async def test_pieces_stay_while_a_store_that_may_have_their_envelope_is_away() -> None:
    stores, intake = three_stores()
    await intake_pieces.store_pieces(intake, LARGE)
    await stores[0].delete([f"intake/{LARGE.piece_names[0]}"])
    await intake.put(ID, LARGE.encode(), LARGE.same)
    for each in stores[1:]:  # the envelope of the first attempt reached one store only
        await each.delete([f"intake/{ID}"])
    stores[0].away = True
    clock = Clock()
    deferral = DeferredRequests(cast("Any", None), clock, intake)
    for clock.seconds in (0, 3700, 7400):
        await deferral.refresh()

    repeated = replace(LARGE, taken=NOW + timedelta(hours=3)).for_storing("second")
    await intake_pieces.store_pieces(intake, repeated)
    await intake.put(ID, repeated.encode(), repeated.same)
    stores[0].away = False
    chosen, _ = deferrable.choose_copy(await intake.read(ID))
    assert await intake_pieces.load_body(intake, chosen) == BODY


@pytest.mark.parametrize(("author", "mib"), [(UUID(ID), 255), (UUID(int=8), 2047)])
async def test_waiting_files_are_limited_for_a_customer_and_in_total(author: UUID, mib: int) -> None:
    deferral = DeferredRequests(cast("Any", None), SystemClock(), three_stores()[1])
    deferral.waiting[LARGE.id] = replace(LARGE, user=author, size=mib * 2**20)
    request = DeferrableRequest(
        Actor(UserRole.CUSTOMER, UUID(ID)), "POST", "/report", MULTIPART, BODY, "k", UUID(ID), NOW
    )
    with pytest.raises(TooMany, match="too many files"):
        await deferral.take(request, cast("Any", None))


def test_the_text_and_the_files_of_a_form_are_separated() -> None:
    tricky = b"\r\n--a-boundary\r\n" + BODY + b"\r"
    content = content_of("/report", MULTIPART, multipart({"body": "Tür & Tor"}, [("../größe.png", tricky)]))
    assert (content.title, parse_qsl(content.text)) == ("Tür & Tor", [("body", "Tür & Tor")])
    assert [(each.name, b"".join(each.pieces)) for each in content.files] == [("größe.png", tricky)]
    assert content_of("/report", MULTIPART, multipart({}, [("a.png", b"1"), ("b.txt", b"2")])).title == "a.png, b.txt"
    assert content_of("/attachments?name=plan%201.pdf", "application/octet-stream", b"1").title == "plan 1.pdf"
    assert content_of("/report", "multipart/form-data", b"nonsense").title == ""

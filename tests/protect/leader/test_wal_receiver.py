"""The first stream of an epoch does not come from an earlier heir that has the same timeline number and fork."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.protect.leader import wal_receiver
from threefold.protect.leader.epoch import NewEpochError
from threefold.storage.quorum.heirs import Heir
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.objects import Codec, Header, ObjectKind


class StreamsError(Exception):
    pass


@pytest.mark.parametrize(
    ("dsn", "wal", "outcome"),
    [
        pytest.param("host=b", b"of b", StreamsError, id="the admitted heir"),
        pytest.param("host=a", b"of b", NewEpochError, id="another host"),
        pytest.param("host=b", b"of a", NewEpochError, id="another server behind the address"),
    ],
)
async def test_the_first_stream(
    dsn: str, wal: bytes, outcome: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    payload = encode_start((), b"of b", heirs=(Heir("b", "b", 1, ready=True, epoch=2),))
    first = Codec(Keyring(bytes(32)), 7).encode(Header(ObjectKind.START, 3, 0, "00" * 16, 2, Lsn(8), Lsn(12)), payload)
    epoch: Any = Mock(line=2, timeline=2, wal_segment_bytes=2**20, stream=Mock(received=Lsn(12)))
    epoch.leadership = SimpleNamespace(first=first, dsn="host=b", system_identifier=7)
    link: Any = AsyncMock(dsn=dsn)
    link.identify.return_value = SimpleNamespace(system_id=7, timeline=2, flushed=Lsn(64))
    link.timeline_history.return_value = b"1\t0/8\n"
    link.start_streaming.side_effect = StreamsError
    monkeypatch.setattr(wal_receiver, "wal_of_primary", AsyncMock(return_value=wal))
    with pytest.raises(outcome):
        await wal_receiver.WalReceiver(Mock(), Mock(), Mock())._stream(epoch, link)

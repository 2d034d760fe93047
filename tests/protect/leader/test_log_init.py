"""The creation of a log is completed after an interruption."""

from dataclasses import replace

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import CLOCK, KEYRING
from tests.support.storage.wrong_replies import send_wrong_formats
from threefold.kernel.errors import Unavailable
from threefold.protect.leader.log_init import NewLog, open_or_create_log
from threefold.storage.quorum.object_keys import FORMAT, SEGMENT_BYTES
from threefold.storage.quorum.store_status import Format


async def test_a_damaged_reply_is_not_copied_to_the_other_stores() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    first = Format(7, KEYRING.founding, "first")
    stores["S1"].objects[FORMAT] = first.encode()
    send_wrong_formats(stores["S1"], [replace(first, log=6).encode()])

    async def open_log():
        return await open_or_create_log(stores, KEYRING, CLOCK, lambda *_, **__: None, NewLog(7, SEGMENT_BYTES, None))

    with pytest.raises(Unavailable, match="S1 did not send the same format object again"):
        await open_log()
    log = await open_log()
    assert (log.format.log, log.members) == (7, ("S1", "S2", "S3"))

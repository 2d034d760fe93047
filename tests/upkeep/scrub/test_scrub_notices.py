"""Scrubs copy the notices of replaced stores, and never delete them."""

from __future__ import annotations

import pytest

from tests.support.storage.scrubbing import DAMAGES, damage, scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, create_stored_data
from threefold.kernel.crypto.keys import Keyring
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.announcements import encode_announcement
from threefold.storage.quorum.membership import Membership
from threefold.storage.stores.health import HealthBook
from threefold.upkeep.scrub.inventory import take_inventory


@pytest.mark.parametrize("how", DAMAGES)
async def test_missing_notices_are_copied_and_damaged_ones_are_never_deleted(how: str) -> None:
    """If a notice is absent even briefly, a process could conclude that the membership has not changed."""
    system = await create_stored_data()
    key, notice = object_keys.announcement_key(1), encode_announcement(Membership(1, ("S1", "S3"), "S2", "S4"), KEYRING)
    for store in system.stores.values():
        store.objects[key] = notice
    assert (await scrub(system)).findings == []
    damage(system.stores["S1"], key, how)
    before = {name: dict(system.objects(name)) for name in NAMES}
    for only in (None, "S1"):  # a repair checks again what the last scrub could not repair
        (finding,) = (await scrub(system, only=only, fresh=True)).findings
        assert (finding.store, finding.key) == ("S1", key)
        if how == "removed":
            assert finding.mended
            assert system.stores["S1"].objects[key] == notice
            del system.stores["S1"].objects[key]
        else:
            assert (finding.what, finding.mended) == ("damaged", False)
            assert "by hand" in finding.why
            assert {name: system.objects(name) for name in NAMES} == before
    assert (await take_inventory(system.stores, KEYRING, CLOCK, HealthBook(NAMES))).stores[1].holds["other"].objects > 1


async def test_a_notice_with_an_unknown_key_is_not_copied() -> None:
    system = await create_stored_data()
    key = object_keys.announcement_key(1)
    forged = encode_announcement(Membership(1, ("S1", "S3"), "S2", "S4"), Keyring(bytes(range(1, 33))))
    system.stores["S3"].objects[key] = forged
    report = await scrub(system)
    assert any(note.startswith(f"{key} on S3 is ignored") for note in report.notes)
    assert not any(key in system.stores[name].objects for name in ("S1", "S2"))

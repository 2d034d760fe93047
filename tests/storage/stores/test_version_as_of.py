"""Which version of an object a store shows as of a time."""

from datetime import UTC, datetime, timedelta

import pytest

from threefold.storage.stores.object_version import ObjectVersion, version_as_of

MOMENT = datetime(2026, 11, 1, tzinfo=UTC)
ENTRY, SEAL, DELETED = 500, 116, None


def _shown(key: str, *changes: tuple[int, int | None]) -> int | None:
    """Takes the minute and the size of each change, and returns the minute of the version shown as of minute 0."""
    history = tuple(
        ObjectVersion(key, str(minute), MOMENT + timedelta(minutes=minute), size or 0, is_marker=size is None)
        for minute, size in changes
    )
    shown = version_as_of(history, MOMENT)
    return int(shown.id) if shown else None


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        pytest.param([(-30, ENTRY), (-20, DELETED)], None, id="deleted"),
        pytest.param([(-30, ENTRY), (-5, DELETED)], -30, id="deleted within the margin"),
        pytest.param([(-30, ENTRY), (0, ENTRY), (1, DELETED)], -30, id="attacked later"),
        pytest.param([(0, ENTRY)], None, id="created later"),
        pytest.param([(-30, ENTRY), (-5, DELETED), (-4, SEAL)], -30, id="trimmed and sealed within the margin"),
        pytest.param([(-30, ENTRY), (-20, DELETED), (-4, SEAL)], -4, id="trimmed earlier and sealed"),
        pytest.param([(-30, SEAL), (-5, DELETED), (-4, ENTRY)], -4, id="a seal replaced by the entry"),
        pytest.param([(-30, ENTRY), (-5, DELETED), (-4, ENTRY)], -4, id="repaired"),
    ],
)
def test_a_slot_of_the_log(changes, expected) -> None:
    assert _shown("log/00000001/000000000005", *changes) == expected


@pytest.mark.parametrize("key", ["packs/a", "files/packs/attachments/a"])
def test_a_pack_is_shown_in_its_first_version_if_it_arrives_within_the_margin(key: str) -> None:
    assert _shown(key, (1, 900), (2, 900), (3, DELETED)) == 1
    assert _shown(key, (-1, 900), (2, 900)) == -1
    assert _shown(key, (15, 900)) is None

"""Which growing files commits wait for."""

from __future__ import annotations

import pytest

from threefold.protect.files.reporting.set_observations import BusyFiles
from threefold.storage.files.file_version import Flag, Kind, Version


@pytest.mark.parametrize(
    ("flags", "minutes", "is_deferred"), [(Flag.OPEN, 9, False), (Flag.OPEN, 15, True), (0, 15, False)]
)
def test_a_file_that_grows_in_large_steps_is_a_log_only_after_it_has_long_been_open(flags, minutes, is_deferred):
    busy = BusyFiles()
    previous = Version(b"app.log", kind=Kind.FILE, size=10**8, watched=True, flags=flags)
    for second in range(0, 60 * minutes, 5):
        version = previous._replace(size=previous.size + 10**5, data=str(second).encode())
        busy.stored(version, previous, second * 10**6, appended=True)
        previous = version
    assert (b"app.log" in busy.deferred) is is_deferred

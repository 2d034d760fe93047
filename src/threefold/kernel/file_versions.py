"""The values of `threefold recover --file-versions`, apart from the recovery, which is slow to import. Pure."""

from __future__ import annotations

from enum import StrEnum


class FileVersions(StrEnum):
    """Which versions of the files a recovery takes if ransomware has damaged some."""

    GOOD = "good"  # the last one that is known to be good, also if it is newer than the database
    UNCLEAR = "unclear"  # likewise, but a version whose content cannot tell counts as good
    STORED = "stored"  # those of the database's moment, whatever their content is

"""Chooses max_slot_wal_keep_size for a primary whose commits go on while the stores are away. Pure.

The slot then keeps all new WAL. Without a limit, a long outage fills the disk and stops PostgreSQL.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

NAME: Final = "max_slot_wal_keep_size"
QUERY: Final = """
SELECT current_setting('max_slot_wal_keep_size') = '-1' AS unlimited, current_setting('data_directory') AS folder,
       (SELECT coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::bigint FROM pg_replication_slots) AS kept
"""
_MIN_MB: Final = 64


@dataclass(frozen=True, slots=True)
class SlotRoom:
    """The answer to `QUERY`. ``kept``: the bytes of WAL that the slots keep now. ``folder``: the data folder."""

    unlimited: bool
    folder: str
    kept: int

    @classmethod
    def of(cls, row: dict[str, Any]) -> SlotRoom:
        return cls(row["unlimited"], row["folder"], row["kept"])

    def limit(self, free: int) -> str:
        """Allow half of the free bytes beyond what is kept now, so that the slots of other programs stay valid."""
        megabytes = max(-(-self.kept // 2**20) + free // 2 // 2**20, _MIN_MB)
        return f"{megabytes // 1024}GB" if free >= 20 * 2**30 else f"{megabytes}MB"


def free_bytes(df_lines: list[str]) -> int:
    """Read the output of `df -Pk FOLDER`. Its first column can contain spaces. Raises ValueError."""
    columns = df_lines[-1].split() if df_lines else []
    share = next((index for index, each in enumerate(columns) if index >= 4 and each.endswith("%")), None)
    if share is None:
        raise ValueError("unexpected output of df")
    return int(columns[share - 1]) * 1024

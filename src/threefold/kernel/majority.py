"""The number of stores, and how many of them are a quorum: two of three. Pure.

Any two of the three stores have at least one store in common with any other two. So a process that queries two stores
finds everything that is on two stores, and a slot with two seals cannot have two copies of an entry. Every safety
argument of the log, the snapshots and prune rests on this.
"""

from __future__ import annotations

from typing import Final

STORES: Final = 3
QUORUM: Final = 2

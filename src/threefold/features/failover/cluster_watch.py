"""Finds out whether the active site is a cluster with a fail-over of its own, and which of its nodes are alive.

The manager is read from the settings that the leader has stored, so it is also known while no node answers. The stores
are asked when a failure begins, so that the answer is there when the policy needs it. A healthy site causes no request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from threefold.features.failover.policy import CLUSTER_GRACE_S, ClusterSeen
from threefold.health.requirements.nodes import managed_nodes
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres import hosts
from threefold.protect.primary.cluster_manager import Manager, recorded_manager
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.server_record import DOCUMENT_KIND, DocumentName, from_document

_REREAD_S: Final = 30.0
_READ_WAIT_S: Final = 3.0
_ASK_INTERVAL_S: Final = 2.0


class ClusterWatch:
    """Watches whether a cluster manager, such as Patroni, may still repair the active site.

    An instance serves one period in which the site of ``dsn`` is active.
    """

    def __init__(self, dsn: str, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        """Prepare to watch the site of ``dsn``. Whether it has a cluster manager is not known yet."""
        self._dsn = dsn
        self._documents = StoredDocuments(stores, keyring, clock, DOCUMENT_KIND)
        self._clock = clock
        self._manager: Manager | None = None
        self._is_known = False
        self._reading: asyncio.Task[None] | None = None
        self._read_at = 0.0
        self._alive: dict[str, Manager] = {}
        self._asked_at = 0.0

    def prepare(self) -> None:
        """Start reading the cluster's manager from the stores in the background, unless that was done recently."""
        now = self._clock.monotonic()
        if self._reading is None or (self._reading.done() and now - self._read_at > _REREAD_S):
            self._reading, self._read_at = asyncio.create_task(self._read()), now

    async def seen(self, failed_s: float) -> ClusterSeen | None:
        """Return what the policy needs to know about the failed site's cluster, or None if it is a plain server.

        ``failed_s`` is how long the failure has lasted. If the stored settings name a manager, the nodes are asked only
        after its grace period. If they name none, the hosts of a DSN with several hosts are asked immediately.
        """
        self.prepare()
        if self._reading is not None and not self._is_known:
            await asyncio.wait({self._reading}, timeout=_READ_WAIT_S)
        if self._manager is not None and failed_s < CLUSTER_GRACE_S:
            return ClusterSeen(str(self._manager), failed_s)
        if self._manager is None and not (self._dsn and hosts.has_several(self._dsn)):
            return None
        if not self._alive or self._clock.monotonic() - self._asked_at > _ASK_INTERVAL_S:
            self._alive, self._asked_at = await managed_nodes(self._dsn) if self._dsn else {}, self._clock.monotonic()
        manager = self._manager or next(iter(self._alive.values()), None)
        return ClusterSeen(str(manager), failed_s, tuple(self._alive)) if manager else None

    async def aclose(self) -> None:
        """Cancel the watch's background read, if one was started, and wait until it has ended."""
        if self._reading is not None:
            await cancel_and_wait(self._reading)

    async def _read(self) -> None:
        """Learn the cluster's manager from the newest stored settings. A failed read keeps what was known."""
        with suppress(ThreefoldError):
            name = max(filter(DocumentName.parse, await self._documents.names()), default=None)
            self._manager = recorded_manager(from_document(name, await self._documents.read(name))) if name else None
            self._is_known = True

"""Decides how fast a snapshot's connections may send, so that commits do not queue behind its packs. Pure.

TCP fills the queue in front of the narrowest link, and each commit waits in that queue. The queue shows as a round-trip
time above the minimum. A busy store raises that time too, but only briefly: its kernel delays an acknowledgement.

There is no limit until most peers show a lasting queue: a single one has its own narrow link, which delays no commit.
The rate then falls below the measured capacity until the queue is empty. It rises again, first slowly and then faster,
until the next queue appears or the limit ends.

A snapshot always finishes, because two lower limits hold whatever fills the link. Safety does not depend on any rate.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from threefold.storage.vault.pack import PACK_BYTES

_MAX_UPLOAD_S: Final = 40.0  # of one object: less than the stores' ``bulk_timeout``
_MIN_SHARE: Final = 0.25  # of the best throughput so far
_MAX_QUEUE_S: Final = 0.008
_LASTING: Final = 3  # measurements in a row
_DRAIN_S: Final = 0.2  # the time in which a queue is to be emptied
_DRAIN_SHARE: Final = 0.5  # of the capacity: the lowest rate for that
_RESUME_SHARE: Final = 0.85  # of the capacity: the rate after a queue
_REGAIN_S: Final = 1.5  # the time from there to the whole capacity
_LIMIT_ENDS_S: Final = 6.0
_AVERAGE_S: Final = 1.0
_PEER_EXPIRES_S: Final = 10.0
_UPLOAD_BYTES: Final = 64 * 1024  # a connection that sends or holds more between two measurements carries uploads


@dataclass(frozen=True, slots=True)
class Flow:
    """A measurement of one connection."""

    peer: str
    delivered: int  # bytes since it was opened
    unsent: int
    rtt_s: float
    min_rtt_s: float


class Uplink:
    """Derives the rate of a snapshot's uploads from measurements of its connections. Rates are bytes per second.

    ``store_rate`` is the user's limit for each store, and ``stores`` is their number. With ``yields``, the rate also
    falls while a queue builds up on the uplink.
    """

    def __init__(self, flows: Mapping[int, Flow], store_rate: float, stores: int, *, yields: bool) -> None:
        """Start with no limit from the uplink. ``flows`` is the first measurement of the connections."""
        self.yielded_s = 0.0  # how long uploads ran with a limit that a queue had caused
        self.largest_object = PACK_BYTES
        self._store_rate, self._stores = store_rate, stores
        self._yields = yields
        self._flows = flows
        self._uploading: set[int] = set()
        self._peers: dict[str, float] = {}  # when each last received data
        self._now = 0.0
        self._rate = inf
        self._capacity = self._average = self._best = 0.0
        self._queues = 0  # measurements in a row that showed one
        self._calm_s = inf  # of sending since the last queue

    @property
    def rate(self) -> float:
        """Return the current limit for all connections together, in bytes per second; ``inf`` if there is none."""
        return min(self._rate, self._store_rate * self._stores)

    def update(self, flows: Mapping[int, Flow], seconds: float) -> dict[int, float]:
        """Process a measurement, ``seconds`` after the previous one, and return the rate for each upload connection."""
        self._now += seconds
        sent = {
            key: flow.delivered - (self._flows[key].delivered if key in self._flows else 0)
            for key, flow in flows.items()
        }
        self._flows = flows
        self._uploading = {
            key for key, flow in flows.items() if key in self._uploading or sent[key] + flow.unsent > _UPLOAD_BYTES
        }
        active = [key for key in self._uploading if sent[key] > 0]
        if active and self._yields:
            throughput = sum(sent[key] for key in active) / seconds
            self._adapt(self._queue_s([flows[key] for key in active]), throughput, seconds)
        # Idle connections get a limit too, which applies from the first byte of their next pack.
        sending = sum(flows[key].unsent > 0 for key in active)
        lowest = self.largest_object / _MAX_UPLOAD_S
        return dict.fromkeys(self._uploading, max(self.rate / max(sending, self._stores), lowest))

    def _queue_s(self, active: list[Flow]) -> float:
        """Estimate the queue on the uplink, in seconds: the delay above their minimum that most peers have.

        A store without an upload at this moment counts as not delayed.
        """
        self._peers = {peer: at for peer, at in self._peers.items() if self._now - at < _PEER_EXPIRES_S}
        self._peers |= {flow.peer: self._now for flow in active}
        delays = []
        for peer in {flow.peer for flow in active}:
            # A connection that was opened behind a queue has not seen the true minimum.
            base = min(flow.min_rtt_s for flow in self._flows.values() if flow.peer == peer)
            delays.append(min(flow.rtt_s for flow in active if flow.peer == peer) - base)
        delays += [0.0] * (min(len(self._peers), self._stores) - len(delays))  # a store may have many addresses
        return sorted(delays, reverse=True)[len(delays) // 2]

    def _adapt(self, queue_s: float, throughput: float, seconds: float) -> None:
        """Lower the rate below the measured capacity if the queue lasts, and raise it again while there is none."""
        weight = min(seconds / _AVERAGE_S, 1.0)
        self._average += (throughput - self._average) * weight
        self._best = max(self._best, self._average)
        self.yielded_s += seconds if self._rate < self._store_rate * self._stores else 0.0
        self._queues = self._queues + 1 if queue_s > _MAX_QUEUE_S else 0
        if self._queues >= (1 if self._calm_s < 2 * _REGAIN_S else _LASTING):
            # The smoothed round-trip time lags: its last high values come when the link is not full any more.
            earlier = self._average if self._calm_s else self._capacity + (throughput - self._capacity) * weight
            self._capacity, self._calm_s = max(throughput, earlier), 0.0
            share = min(max(1 - queue_s / _DRAIN_S, _DRAIN_SHARE), _RESUME_SHARE)
        else:
            self._calm_s += seconds
            share = _RESUME_SHARE + (1 - _RESUME_SHARE) * (self._calm_s / _REGAIN_S) ** 3
        self._rate = max(self._capacity * share, self._best * _MIN_SHARE) if self._calm_s < _LIMIT_ENDS_S else inf

"""The interface between the pure protocol code of the quorum log and the code that performs its requests. Pure.

The protocol code has two forms. Neither performs I/O, reads a clock or uses random numbers:

- A *procedure* (claim, take-over, reading) is a generator. It yields a `FanOut` (requests to send in parallel, and a
  condition for when enough have been answered) or a `Pause`, and receives the answers.
- The *appender* (appender.py) is a state machine, because the answers for many slots arrive in any order.

driver.py and log_writer.py perform the requests against real stores, tests/system/simulation against simulated ones.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from threefold.storage.stores.store import CreateResult, Gone, Locked, Page, Unknown

T = TypeVar("T")


@dataclass(slots=True, unsafe_hash=True)  # not frozen: that triples the time to make one, which commits wait for
class Create:
    """Create an object if the key is absent. Answer: CreateResult | Unknown."""

    store: str
    key: str
    body: bytes


@dataclass(frozen=True, slots=True)
class Read:
    """Read an object, or only its first ``length`` bytes. Answer: bytes | Gone | Unknown."""

    store: str
    key: str
    length: int | None = None


@dataclass(frozen=True, slots=True)
class List:
    """List keys. Answer: Page | Unknown. The page may be out of date, so it is only a hint (invariant 2)."""

    store: str
    prefix: str
    after: str = ""


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete objects. Answer: None | Locked | Unknown."""

    store: str
    keys: tuple[str, ...]


Request = Create | Read | List | Delete
Answer = CreateResult | Gone | bytes | Page | Locked | Unknown | None
Answers = Mapping[int, Answer]  # by the index of the request in FanOut.requests; a missing index has no answer yet


def _all_answered(_: Answers) -> bool:
    """Return False, so that a `FanOut` without a condition of its own waits for all answers."""
    return False


@dataclass(frozen=True, slots=True)
class FanOut:
    """Send the requests in parallel. Continue when ``enough(answers)`` is true, or when all have been answered.

    Every request has a timeout, after which its answer is Unknown. When ``enough`` is true, the remaining requests get
    ``grace`` more seconds. After that their answers are ignored, and they may take effect later or never.
    """

    requests: tuple[Request, ...]
    enough: Callable[[Answers], bool] = _all_answered
    grace: float = 0.0


@dataclass(frozen=True, slots=True)
class Pause:
    """Wait before a retry. ``seconds`` is the mean; the driver adds jitter."""

    seconds: float


ProcedureStep = FanOut | Pause
Procedure = Generator[ProcedureStep, Any, T]

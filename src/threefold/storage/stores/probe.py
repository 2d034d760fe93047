"""Tests that a store behaves as the log requires. A store that fails may not vote; the report gives the reason.

Documentation is not sufficient: some servers silently ignore ``If-None-Match``, some do not apply it atomically, and
one ignores it when the bucket is versioned. If a create could overwrite an object, two writers could both believe that
they own a slot, and fencing would fail. So these properties are tested on the bucket and prefix that will be used:

1. Second create: it returns "exists", and the first object is unchanged.
2. Race: in each of ``ROUNDS`` rounds, ``RIVALS`` concurrent creates of one key have exactly one winner, whose bytes are
   read back.
3. Missing key: the answer is a definite "absent". With "unknown", a take-over could never finish.
4. Ranges: from the middle, to the end and past the end; also an object of several megabytes.
5. Consistency: a new object can be read and listed immediately, in key order and page by page with ``after``.
6. Overwrite (for beacons), delete, and delete of a missing object.

The test objects are under ``probe/{id}/`` and are deleted at the end. Throttled requests are retried more slowly
(`RetryingStore`), except in the race, which only needs one winner.

The test of listings uses three keys to a page. The test of deletes also creates a deleted key again.

The SFTP client itself refuses to write to a server that cannot create exclusively or sync (sftp/object_writer.py). The
first create then fails, and its reason names what the server lacks.

The checks of a store use that wrapper, which retries throttled requests after a pause. Google Cloud Storage and
Cloudflare R2 accept about one write per second to the same key, and answer 429 to more. The log does not need this
wrapper: it writes each key once, and after a refused beacon the next one follows anyway. Checks write the same key
several times, and must not report the throttling as a fault.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Final, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.output.finding import Finding, Severity, slug
from threefold.storage.line.sharing import in_background
from threefold.storage.stores import failures
from threefold.storage.stores.store import ABSENT, CreateResult, Gone, Locked, ObjectStore, Page, Throttled, Unknown

T = TypeVar("T")
FIRST_PAUSE_S: Final = 1.1
MAX_PAUSES_S: Final = 20.0  # total of all pauses

ROUNDS = 5
RIVALS = 20
AT_ONCE = 6  # concurrent probes in one process; those of a hundred new systems would make each other time out
LATENCY_SAMPLES = 12
_CLOSING_S = 0.2  # until the client has seen that the server has closed a connection
_LARGE_BYTES = 3 << 20  # more than any server stores inline with its metadata
_ENTRY_BYTES = 8192  # the log entry of a small commit
_NO_ANSWER_HINT = "check the store's address, credentials, permissions and bucket"
_OTHER_STORE_HINT = "use another store (docs/howto/stores lists those that pass)"
_CONDITIONAL_HINT = (
    "this store does not apply If-None-Match atomically: use another store (docs/reference/stores.md); "
    "on Ceph the bucket must not be versioned"
)
_PERMISSIONS_HINT = (
    "the credentials need permission to put, get, list and delete; a default retention lock must not cover probe/"
)


class RetryingStore:
    """An ObjectStore that repeats the requests that ``store`` throttles.

    It returns ``Throttled`` only after `MAX_PAUSES_S` of pauses, for all requests together, are used up.
    """

    def __init__(self, store: ObjectStore, clock: Clock) -> None:
        """Wrap ``store``, with one budget of pauses that all throttled requests share."""
        self._store = store
        self._clock = clock
        self._left = MAX_PAUSES_S

    @property
    def name(self) -> str:
        return self._store.name

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        """Create the object, and repeat the request while the store throttles it.

        A store may execute a create that it has throttled. So if a repeated request finds an object with the same
        bytes, the answer is CREATED.
        """
        first = await self._store.create(key, body)
        if not isinstance(first, Throttled):
            return first
        answer = await self._send(lambda: self._store.create(key, body))
        return CreateResult.CREATED if answer is CreateResult.EXISTS and await self.read(key) == body else answer

    async def create_locked(self, key: str, body: bytes, until: datetime) -> CreateResult | Unknown:
        """Create an object with a retention lock until ``until``, and retry while the store throttles."""
        return await self._send(lambda: self._store.create_locked(key, body, until))

    async def lock(self, key: str, until: datetime) -> None | Unknown:
        """Set or extend the object's retention lock, and repeat the request while the store throttles it."""
        return await self._send(lambda: self._store.lock(key, until))

    async def locked_until(self, key: str) -> datetime | None | Unknown:
        """Ask when the retention lock of the object ``key`` ends, and retry while the store throttles."""
        return await self._send(lambda: self._store.locked_until(key))

    async def write(self, key: str, body: bytes) -> None | Unknown:
        """Write or overwrite an object, and retry while the store throttles."""
        return await self._send(lambda: self._store.write(key, body))

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        """Read an object, or ``length`` bytes from ``start`` on, and retry while the store throttles."""
        return await self._send(lambda: self._store.read(key, start=start, length=length))

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        """List one page of the keys under ``prefix``, and retry while the store throttles."""
        return await self._send(lambda: self._store.list(prefix, after=after, limit=limit))

    async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
        """Delete the objects ``keys``, and retry while the store throttles."""
        return await self._send(lambda: self._store.delete(keys))

    async def erase(self, key: str) -> None | Locked | Unknown:
        """Delete the object's current version permanently, and repeat the request while the store throttles it."""
        return await self._send(lambda: self._store.erase(key))

    async def close(self) -> None:
        """Close the wrapped store."""
        await self._store.close()

    async def _send(self, request: Callable[[], Awaitable[T]]) -> T:
        """Send a request, and repeat it after doubling pauses while it is throttled and time for pauses is left."""
        pause = FIRST_PAUSE_S
        while True:
            answer = await request()
            if not isinstance(answer, Throttled) or self._left < pause:
                return answer
            self._left -= pause
            await self._clock.sleep(pause)
            pause *= 2


@dataclass(frozen=True, slots=True)
class ProbeReport:
    """All findings for one store, and the latency of creates of 8 kB in seconds (0 if none succeeded)."""

    store: str
    findings: tuple[Finding, ...]
    create_p50: float
    create_p99: float

    @property
    def passed(self) -> bool:
        """Return whether the store has passed every test of the probe."""
        return not any(finding.is_fault for finding in self.findings)

    @property
    def answers(self) -> bool:
        """Return whether the store has passed the first test: it can be read and written."""
        return not self.findings[0].is_fault

    @property
    def refusal(self) -> str:
        """Return one line that says why the store has failed the probe, or "" if it has passed."""
        return "; ".join(finding.text for finding in self.findings if finding.is_fault)


async def probe(store: ObjectStore, clock: Clock) -> ProbeReport:
    """Test whether the store behaves as the log requires, and return a finding for each test.

    This takes about 160 requests, and a second on a fast connection. Store failures are reported and not raised.
    """
    async with _places(asyncio.get_running_loop()):
        return await _run_tests(store, clock)


@lru_cache(maxsize=1)
def _places(_: asyncio.AbstractEventLoop) -> asyncio.Semaphore:
    """Return the event loop's semaphore that lets at most `AT_ONCE` probes run at the same time."""
    return asyncio.Semaphore(AT_ONCE)


async def _run_tests(store: ObjectStore, clock: Clock) -> ProbeReport:
    """Run the tests of one probe in order, delete their objects, and build the report."""
    tests = _Probe(store, clock)
    findings: list[Finding] = []
    try:
        for name, attempt in tests.test_cases():
            findings.append(await _run_test(store.name, name, attempt))
            if name == "answers" and findings[-1].is_fault:
                break  # the other tests need a store that answers
    finally:
        leftover = await store.delete(sorted(tests.written))
    if leftover is not None and not findings[0].is_fault:
        remedy = getattr(leftover, "hint", "") or _PERMISSIONS_HINT
        findings.append(_finding(store.name, "clean up", Severity.CRITICAL, leftover.reason, remedy))
    took = sorted(tests.took)
    return ProbeReport(
        store.name,
        tuple(findings),
        create_p50=took[len(took) // 2] if took else 0.0,
        create_p99=took[-1] if took else 0.0,
    )


class _TestFailed(Exception):
    """The store has failed a test of the probe. The message says how, and ``hint`` what the user can do."""

    def __init__(self, detail: str, hint: str) -> None:
        super().__init__(detail)
        self.hint = hint


async def _run_test(store: str, name: str, attempt: Callable[[], Awaitable[str]]) -> Finding:
    """Run one test of the probe, and convert its description or its failure to a finding."""
    try:
        return _finding(store, name, Severity.OK, await attempt())
    except _TestFailed as broken:
        return _finding(store, name, Severity.CRITICAL, str(broken), broken.hint)


def _finding(store: str, test: str, severity: Severity, cause: str, remedy: str = "") -> Finding:
    """Build the result of one test, with an id such as "store-create-once/S1"."""
    return Finding(f"store-{slug(test)}/{store}", severity, cause, remedy, subject=test)


class _Probe:
    """The tests of one store. Each test returns a description of what it has shown, or raises `_TestFailed`.

    ``written`` collects the keys to delete at the end, and ``took`` the durations of small creates.
    """

    def __init__(self, store: ObjectStore, clock: Clock) -> None:
        """Prepare the tests of ``store`` under a new prefix in ``probe/``. Nothing is sent yet."""
        self._unpaced = store
        self._store = RetryingStore(store, clock)
        self._clock = clock
        self._test_prefix = f"probe/{clock.new_id()}"
        self.written: set[str] = set()
        self.took: list[float] = []

    def test_cases(self) -> tuple[tuple[str, Callable[[], Awaitable[str]]], ...]:
        """Return the name and the method of each test, in the order in which they run."""
        return (
            ("answers", self._answers),
            ("create once", self._create_once),
            ("race", self._race),
            ("ranges", self._ranges),
            ("large object", self._large),
            ("list", self._list),
            ("overwrite", self._overwrite),
            ("delete", self._delete),
        )

    async def _answers(self) -> str:
        """Test that a missing key is absent, then measure the latency of small creates."""
        answer = await self._store.read(f"{self._test_prefix}/nothing")
        if isinstance(answer, Unknown):
            raise _TestFailed(answer.reason, answer.hint or _NO_ANSWER_HINT)
        self._expect(answer, ABSENT, "a read of a key that was never written")
        for number in range(LATENCY_SAMPLES):
            began = self._clock.monotonic()
            await self._made(f"latency/{number:02}", bytes(_ENTRY_BYTES))
            self.took.append(self._clock.monotonic() - began)
        return f"{LATENCY_SAMPLES} creates of 8 kB, the slowest in {max(self.took) * 1000:.0f} ms"

    async def _create_once(self) -> str:
        """Test that a second create of the same key is refused, and leaves the first object unchanged."""
        key = await self._made("once", b"the first")
        second = await self._store.create(key, b"the second")
        if second is CreateResult.CREATED:
            raise _TestFailed("a second create of the same key succeeded", _CONDITIONAL_HINT)
        self._expect(second, CreateResult.EXISTS, "a second create of the same key")
        self._expect(await self._read_back(key), b"the first", "the key after a second create")
        return "the second create was refused, and the first object is unchanged"

    async def _race(self) -> str:
        """Test that exactly one of many concurrent creates of a key succeeds, and that the store keeps its bytes.

        Each round starts as soon as the previous one has a winner, because SeaweedFS delays the losers for seconds.
        """
        async with asyncio.TaskGroup() as running:
            rounds: list[tuple[str, dict[asyncio.Task[CreateResult | Unknown], bytes]]] = []
            for number in range(ROUNDS):
                key = self._key(f"race/{number}")
                bodies = [f"round {number} rival {rival} ".encode() * 400 for rival in range(RIVALS)]
                rivals = {running.create_task(self._unpaced.create(key, body)): body for body in bodies}
                rounds.append((key, rivals))
                await _wait_for_winner(rivals)
        undecided = 0
        for key, rivals in rounds:
            winners = [body for rival, body in rivals.items() if rival.result() is CreateResult.CREATED]
            answers = [rival.result() for rival in rivals]
            unknown = [answer.reason for answer in answers if isinstance(answer, Unknown)]
            undecided += len(unknown)  # a loser may get an error such as 409 on AWS; the winner must get a success
            if len(winners) > 1:
                raise _TestFailed(
                    f"{len(winners)} of {RIVALS} concurrent creates of one key succeeded",
                    _CONDITIONAL_HINT,
                )
            if not winners:
                why = f": {unknown[0]}" if unknown else ""
                raise _TestFailed(f"none of {RIVALS} concurrent creates of one key succeeded{why}", _NO_ANSWER_HINT)
            self._expect(await self._read_back(key), winners[0], "the winner's object after a race")
        result = f"one winner in each of {ROUNDS} rounds of {RIVALS}"
        return f"{result}, {undecided} undecided" if undecided else result

    async def _ranges(self) -> str:
        """Test that reads of byte ranges are correct, also at the end of the object and past it."""
        body = bytes(range(256)) * 4
        key = await self._made("ranges", body)
        for start, length in (
            (0, None),
            (100, 300),
            (1000, None),
            (1000, 300),
            (0, 1),
            (1024, 10),
            (5000, None),
            (7, 0),
        ):
            wanted = body[start:] if length is None else body[start : start + length]
            answer = await self._store.read(key, start=start, length=length)
            self._expect(answer, wanted, f"a read of {'the rest' if length is None else length} from byte {start}")
        return "ranges from the middle, to the end and past it are correct"

    async def _large(self) -> str:
        """Test that an object of several megabytes is also created only once, and is read back correctly."""
        body = self._test_prefix.ljust(64).encode() * (_LARGE_BYTES // 64)
        async with in_background(self._store, 2 * len(body)):
            key = await self._made("large", body)
            second = await self._store.create(key, body[1:])
        self._expect(second, CreateResult.EXISTS, "a second create of a large object")
        self._expect(await self._read_back(key), body, "a large object")
        tail = await self._store.read(key, start=len(body) - 9)
        self._expect(tail, body[-9:], "the tail of a large object")
        return f"an object of {len(body) >> 20} MiB was created once and read back"

    async def _list(self) -> str:
        """Test that new objects are listed immediately, in key order and page by page."""
        keys = [await self._made(f"list/{number:03}", bytes(number)) for number in range(7)]
        await self._made("listed-elsewhere", b"")  # shares a string prefix, but not a complete path part
        found: list[tuple[str, int]] = []
        after = ""
        for _ in range(3):
            page = await self._store.list(f"{self._test_prefix}/list", after=after, limit=3)
            if not isinstance(page, Page):
                raise _TestFailed(f"a listing: {page.reason}", page.hint or _NO_ANSWER_HINT)
            found += [(listed.key, listed.size) for listed in page.objects]
            after = found[-1][0] if found else ""
            if page.last:
                break
        if found != [(key, number) for number, key in enumerate(keys)]:
            raise _TestFailed(
                f"a listing of {len(keys)} new objects in pages of three returned {len(found)}, or in the wrong order",
                "the store must list new objects immediately, in key order, and continue after a given key",
            )
        return "new objects are listed immediately, in order and page by page"

    async def _overwrite(self) -> str:
        """Test that a read returns the bytes of the last overwrite."""
        key = self._key("overwrite")
        for body in (b"one", b"two"):
            self._expect(await self._store.write(key, body), None, "an overwrite")
            self._expect(await self._store.read(key), body, "an object after it was overwritten")
        return "a read returns the last write"

    async def _delete(self) -> str:
        """Test that deleted objects are absent and can be created again, and that a missing key is no error."""
        keys = [await self._made(f"delete/{number}", b"x") for number in range(3)]
        for batch in (keys[:1], keys):  # in the second delete, the first key is already missing
            self._expect(await self._store.delete(batch), None, "a delete", hint=_PERMISSIONS_HINT)
        for key in keys:
            self._expect(await self._store.read(key), ABSENT, "a deleted object", hint=_PERMISSIONS_HINT)
        self._expect(await self._store.create(keys[0], b"y"), CreateResult.CREATED, "a create after a delete")
        return "deleted objects are absent, and deleting a missing object succeeds"

    async def _read_back(self, key: str) -> bytes | Gone | Unknown:
        """Read a key after a refused create. MinIO closes that connection, so a read that fails is repeated once."""
        answer = await self._store.read(key)
        if not isinstance(answer, Unknown):
            return answer
        await self._clock.sleep(_CLOSING_S)
        return await self._store.read(key)

    def _key(self, tail: str) -> str:
        """Return the key of a test object under this probe's prefix, and note it for the clean-up."""
        key = f"{self._test_prefix}/{tail}"
        self.written.add(key)
        return key

    async def _made(self, tail: str, body: bytes) -> str:
        """Create a test object whose key ends with ``tail``, and return the key. A failed create fails the test."""
        key = self._key(tail)
        self._expect(await self._store.create(key, body), CreateResult.CREATED, "a create of a new key")
        return key

    def _expect(self, answer: object, wanted: object, what: str, *, hint: str = "") -> None:
        """Fail the current test unless the store's ``answer`` equals ``wanted``. ``what`` names the request."""
        if answer == wanted:
            return
        if isinstance(answer, Unknown):
            raise _TestFailed(f"{what}: {answer.reason}", answer.hint or hint or _NO_ANSWER_HINT)
        if isinstance(answer, bytes) and failures.is_web_page(answer):
            raise _TestFailed(f"{what} returned a web page", failures.NO_STORE)
        raise _TestFailed(
            f"{what} returned {_describe(answer)} instead of {_describe(wanted)}", hint or _OTHER_STORE_HINT
        )


async def _wait_for_winner(rivals: Iterable[asyncio.Task[CreateResult | Unknown]]) -> None:
    """Wait until one create has succeeded, or all have failed."""
    waiting = set(rivals)
    while waiting:
        done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if any(rival.result() is CreateResult.CREATED for rival in done):
            return


def _describe(answer: object) -> str:
    """Describe a store's answer in a few words, for the message of a failed test."""
    if isinstance(answer, bytes):
        return f"{len(answer)} bytes" if len(answer) > 24 else f"{answer!r}"
    if isinstance(answer, (CreateResult, Gone)):
        return f'"{answer.value}"'
    return "done" if answer is None else "something else"

"""Moves calls between the contact centres, and logs each switch. Calls also move if the stores do not answer.

The log is in the stores, with a local spool for the records that the stores have not taken. The spool is in memory, and
in the first of some folders that can be written. Whoever next reads the log on this host moves it to the stores.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

from threefold.features.calls import switch_record as records
from threefold.features.calls.switch_record import (
    BEGUN,
    ENDED,
    CallRecord,
    CallStatus,
    Centre,
    Connector,
    Outcome,
    Routing,
    decode,
    encode,
    one_for_each_switch,
)
from threefold.kernel.clock import Clock
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput, Damaged, ThreefoldError, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.network.http_client import NoAnswer
from threefold.storage.quorum.documents import StoredDocuments

KIND: Final = "calls"
_PARALLEL_READS: Final = 8
_NOT_YET: Final = "the stores have not taken it yet"

MAX_REASON_LENGTH: Final = 2000
_LOG_BEFORE_S: Final = 4.0  # the longest that the stores can delay a switch
_LOG_AFTER_S: Final = 8.0
_RECHECK_S: Final = 300.0
_FLAGS_S: Final = 2.0  # for reading the probing flags from the telephone system, and from the log
_FLAG_RECORDS: Final = 8
_SPOOL_S: Final = 0.1  # enough for the records on this host
T = TypeVar("T")


class CallLog:
    """The records of all switches of the telephone calls, in the stores and in local spool folders.

    ``documents`` is the stored documents, or the error that occurred when the stores were opened.
    """

    def __init__(self, documents: StoredDocuments | ThreefoldError, spool_folders: Sequence[Path] = ()) -> None:
        self.damaged: dict[str, Damaged] = {}  # the records that `read` has left out
        self._documents = documents
        self._folders = spool_folders
        self._spool: dict[str, CallRecord] = {}
        self._stored: dict[str, CallRecord] = {}  # a stored record never changes

    async def names(self, *, at_least: int = QUORUM) -> list[str]:
        """One name for each switch in the stores or in the spool, oldest first. Raises Unavailable."""
        return one_for_each_switch([*await self._stores().names(at_least=at_least), *self.local_names()])

    def local_names(self) -> list[str]:
        """The switches that are known without the stores."""
        self._load_spool()
        return one_for_each_switch([*self._spool, *self._stored])

    async def read(self, names: Sequence[str], *, skip_damaged: bool = False) -> list[CallRecord]:
        """Read the records of these switches. Raises Unavailable, and Damaged unless ``skip_damaged`` is set."""
        read = self._read_if_intact if skip_damaged else self._read
        records: list[CallRecord | None] = []
        for start in range(0, len(names), _PARALLEL_READS):
            records += await asyncio.gather(*map(read, names[start : start + _PARALLEL_READS]))
        return [record for record in records if record is not None]

    async def _read_if_intact(self, name: str) -> CallRecord | None:
        try:
            return await self._read(name)
        except Damaged as damage:
            self.damaged[name] = damage
            return None

    async def _read(self, name: str) -> CallRecord | None:
        if name in self._spool:
            return replace(self._spool[name], logged=False, not_logged=_NOT_YET)
        if name not in self._stored and (body := await self._stores().read(name)) is not None:
            self._stored[name] = decode(body, name)
        return self._stored.get(name)

    async def put(self, name: str, record: CallRecord) -> CallRecord:
        """Store a record, and remove it from the spool. Raises Unavailable."""
        self._stored[name] = decode(await self._stores().put(name, encode(record)), name)
        self._spool.pop(name, None)
        for folder in self._folders:
            with suppress(OSError):
                (folder / name).unlink()
                folder.rmdir()
        return self._stored[name]

    def spool(self, name: str, record: CallRecord) -> Path | None:
        """Keep a record until `flush` stores it. Returns its folder; None if it is only in memory."""
        self._spool[name] = record
        for folder in self._folders:
            with suppress(ThreefoldError):
                secret_file.write_new(folder / name, encode(record).decode())
                return folder
        return None

    async def flush(self) -> None:
        """Move the spool to the stores, as far as they answer."""
        self._load_spool()
        with suppress(ThreefoldError):
            for name, record in sorted(self._spool.items()):
                await self.put(name, record)

    def _load_spool(self) -> None:
        for folder in self._folders:
            with suppress(OSError):
                for path in folder.iterdir():
                    if path.suffix in {BEGUN, ENDED} and path.name not in self._stored:
                        with suppress(OSError, ThreefoldError):
                            self._spool.setdefault(path.name, decode(path.read_bytes(), path.name))

    def _stores(self) -> StoredDocuments:
        if isinstance(self._documents, ThreefoldError):
            raise Unavailable(self._documents.message, hint=self._documents.hint)
        return self._documents


async def _within(seconds: float, work: Awaitable[T]) -> T | None:
    """Await optional work for at most ``seconds``. Return None if it fails or is late: calls move anyway."""
    with suppress(TimeoutError, ThreefoldError):
        async with asyncio.timeout(seconds):
            return await work
    return None


class CallSwitch:
    """Moves telephone calls between the contact centres, and logs each switch.

    ``connector`` reads the secrets each time, so a missing one is a failed switch, and stops no service.
    """

    def __init__(
        self, name: str, connector: Callable[[], Connector], log: CallLog, clock: Clock, *, automatic: bool = False
    ) -> None:
        self.name = name
        self.automatic = automatic
        self._connector = connector
        self._log = log
        self._clock = clock
        self._one_at_a_time = asyncio.Lock()
        self._switches = 0  # by this process
        self._checked: tuple[Routing, float] | None = None  # the state that `reapply` last compared with the log

    async def switch(self, to: Centre, *, by: str, reason: str, request_id: str) -> CallRecord:
        """Switch once for a ``request_id``: a repeated request gets the first record, also that of a failure.

        A failure of the telephone system or of the stores is reported in the record, not raised.
        """
        if to not in {"main", "second"}:
            raise BadInput(f"calls can go to the main or the second centre, not to {to!r}")
        async with self._one_at_a_time:
            return await self._switch(CallRecord(request_id, self._clock.now(), to, by, reason[:MAX_REASON_LENGTH]))

    async def _switch(self, request: CallRecord) -> CallRecord:
        began = self._clock.monotonic()
        names, routing = await asyncio.gather(
            _within(_LOG_BEFORE_S, self._log.names()), _within(_FLAGS_S, self.routing())
        )
        names = self._log.local_names() if names is None else names
        known = records.name_of_request(request.id, names)
        # An interrupted switch is finished, unless a later one has replaced it.
        if known is not None and (known.endswith(ENDED) or known != names[-1]):
            return await self._earlier(known, request)
        stem = records.stem_of(known) if known else records.new_stem(request.id, request.at, names)
        request = replace(request, probing=routing.probing if routing else {})
        left_s = _LOG_BEFORE_S - (self._clock.monotonic() - began)
        _, earlier = await asyncio.gather(
            _within(left_s, self._log.put(stem + BEGUN, request)),
            self._earlier_probing(names if routing else [], min(max(left_s, _SPOOL_S), _FLAGS_S)),
        )
        record = await self._carry_out(replace(request, probing={**earlier, **request.probing}))
        self._switches, self._checked = self._switches + 1, None
        return await self._keep(stem + ENDED, replace(record, seconds=round(self._clock.monotonic() - began, 3)))

    async def _earlier_probing(self, names: list[str], seconds: float) -> dict[str, bool]:
        """The newest logged flag of each address. The record of an ended switch includes those before it."""
        found = await asyncio.gather(*(_within(seconds, self._log.read([name])) for name in names[-_FLAG_RECORDS:]))
        return dict(flag for each in found for record in each or () for flag in record.probing.items())

    async def _earlier(self, name: str, request: CallRecord) -> CallRecord:
        with suppress(ThreefoldError, IndexError):
            return (await self._log.read([name]))[0]
        return replace(request, text="this request was carried out before, and its record cannot be read now")

    async def _carry_out(self, request: CallRecord) -> CallRecord:
        try:
            return replace(request, outcome="done", text=await self._connector().switch(request))
        except ThreefoldError as error:
            outcome: Outcome = "unknown" if isinstance(error, NoAnswer) else "failed"
            return replace(request, outcome=outcome, text=error.message, hint=error.hint)

    async def _keep(self, name: str, record: CallRecord) -> CallRecord:
        folder = self._log.spool(name, record)  # first, because the process may be stopped while the stores hang
        try:
            async with asyncio.timeout(_LOG_AFTER_S):
                stored = await self._log.put(name, record)
        except (TimeoutError, ThreefoldError) as error:
            why = error.message if isinstance(error, ThreefoldError) else "the stores do not answer"
            where = f"the record is kept in {folder}" if folder else "no folder for the record can be written"
            return replace(record, logged=False, not_logged=f"{why}; {where}")
        await self._flush()
        return stored

    async def preview(self, to: Centre) -> list[str]:
        """The steps of a switch, as sentences; none if calls already go there. Raises what would make it fail."""
        return await self._connector().preview(to)

    async def routing(self) -> Routing | None:
        """What the telephone system reports, without the stores. None for a webhook. Raises ThreefoldError."""
        return await self._connector().routing()

    async def log(self, last: int | None = None) -> list[CallRecord]:
        """All switches or the ``last`` ones, oldest first, except `damaged` ones. One store is enough.

        Raises Unavailable.
        """
        await self._log.flush()
        names = await self._log.names(at_least=1)
        return await self._log.read(names[-last:] if last else names, skip_damaged=True)

    @property
    def damaged(self) -> list[Damaged]:
        """One error for each record that `log` has left out."""
        return list(self._log.damaged.values())

    async def not_logged(self) -> list[CallRecord]:
        """The switches on this host that the stores have not taken yet."""
        return [record for record in await self._log.read(self._log.local_names()) if not record.logged]

    async def status(self) -> CallStatus:
        """Asks the telephone system, then reads the log. Their errors are part of the status."""
        status = CallStatus(self.name, None, None, None)
        try:
            status = replace(status, routing=await self.routing())
        except ThreefoldError as error:
            status = replace(status, system_error=error.message, hint=error.hint)
        try:
            await self._log.flush()
            recent = await self._since_last_success(await self._log.names(at_least=1))
        except ThreefoldError as error:
            return replace(status, log_error=error.message, hint=status.hint or error.hint)
        return replace(status, wanted=records.wanted_centre(recent) or "main", last=recent[-1] if recent else None)

    async def reapply(self) -> CallRecord | None:
        """Move the calls to the second centre again if Kamailio has forgotten it, as after a restart or a reload.

        For a loop: it raises nothing, and usually sends one request to Kamailio and none to the stores. Returns the
        record of the switch, if one was needed. Calls are never moved to the main centre: Kamailio starts there, and an
        administrator may have moved them by hand.
        """
        switches = self._switches
        await self._flush()
        try:
            # In this order: a switch back is logged as begun before Kamailio changes, so it is not undone here.
            routing = await self.routing()
            if routing is None or not self._needs_check(routing):
                return None
            async with asyncio.timeout(_LOG_AFTER_S):
                holds = records.holds_at_second(await self._since_last_success(await self._log.names()))
        except (TimeoutError, ThreefoldError):
            return None
        async with self._one_at_a_time:
            if switches != self._switches:  # what was read is outdated
                return None
            reason = f"{self.name} had lost the switch to the second centre"
            request = CallRecord(self._clock.new_id(), self._clock.now(), "second", "threefold", reason)
            record = await self._switch(request) if holds else None
            self._checked = None if record and record.ok else (routing, self._clock.monotonic())
            return record

    async def _flush(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_LOG_BEFORE_S):
                await self._log.flush()

    def _needs_check(self, routing: Routing) -> bool:
        if routing.is_set_to("second"):
            self._checked = None
            return False
        checked = self._checked
        return checked is None or checked[0] != routing or self._clock.monotonic() - checked[1] >= _RECHECK_S

    async def _since_last_success(self, names: list[str]) -> list[CallRecord]:
        recent: list[CallRecord] = []
        for name in reversed(names):
            recent += await self._log.read([name])
            if recent and recent[-1].ok:
                break
        return recent[::-1]

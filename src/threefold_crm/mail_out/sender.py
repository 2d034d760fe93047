"""Sends the queued messages, each once. Any number of processes may run a sender.

One attempt has these steps:

1. Transfer the message without its final dot. The mail server cannot deliver it yet.
2. Commit a claim. Only one attempt gets it. The commit also proves that the queued message is on two stores, so a
   fail-over cannot remove the cause of a message that was sent.
3. Send the dot, and read the server's answer.
4. Note a positive answer in the journal, and record it in the database as soon as that takes writes.

A failure before step 3 cannot cause a duplicate. If a sender stops during step 3, the outcome is unknown: another
sender takes the claim over and repeats the message under the same Message-ID. It does so only after it has seen no
heartbeat for `SenderTiming.takeover_s`, while the database took writes all the time. So after a fail-over, every
running sender first has the time to record its answer.

After a refusal of the account (attempts.py), a sender tries one message after each pause, until one is accepted.

Outreach has a sender and a connection of its own, so that an answer to a customer never waits behind it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Final, TypeVar
from uuid import UUID

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.report import log_event
from threefold_crm.mail_out import account_limits, attempts, transitions
from threefold_crm.mail_out.attempts import Result, SendingOutcome
from threefold_crm.mail_out.compose import Composed, Identity, compose
from threefold_crm.mail_out.sent_journal import Accepted, SentJournal
from threefold_crm.mail_out.smtp import ServerFailed, SmtpServer, SmtpSession
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.request_context import Row, Tx
from threefold_crm.sql.crm_database import Database

_MAX_PER_CONNECTION: Final = 20
_MAX_SERVER_ERROR: Final = 1000
_MAX_RECONNECT_PAUSE_S: Final = 300.0
_MAX_REFUSAL_PAUSE_S: Final = 60.0
_SHUTDOWN_TIMEOUT_S: Final = 10.0  # for the server's answer
_UPKEEP_INTERVAL_S: Final = 60.0  # without a mail server

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class SenderTiming:
    poll_s: float = 1.0
    heartbeat_s: float = 5.0
    takeover_s: float = 30.0
    reconnect_s: float = 5.0  # the first pause after the mail server failed; it doubles


def _raise_if_cancelled() -> None:
    """aiosmtplib uses `asyncio.wait_for`, which in Python 3.11 drops a cancellation that coincides with its result."""
    if (task := asyncio.current_task()) is not None and task.cancelling():
        raise asyncio.CancelledError


async def keep_unsent(database: Database, clock: Clock) -> None:
    """The loop of a process without a mail server: it records that once, and expires old messages."""
    recorded = False
    while True:
        with suppress(Unavailable):
            async with database.read() as connection:
                work = await transitions.pending_work(connection)
            if work["configured"] and not recorded:
                async with database.write(SYSTEM) as tx:
                    await transitions.set_server_state(tx, configured=False, error="")
            recorded = True
            if work["outdated"]:
                async with database.write(SYSTEM) as tx:
                    await transitions.expire(tx)
        await clock.sleep(_UPKEEP_INTERVAL_S if recorded else 1.0)


class MailSender:
    def __init__(
        self,
        database: Database,
        clock: Clock,
        server: SmtpServer,
        identity: Identity,
        journal: SentJournal,
        timing: SenderTiming | None = None,
        *,
        outreach: bool = False,
        allowed: Callable[[], bool] = lambda: True,
    ) -> None:
        """Prepare a sender, either for outreach only (``outreach``) or for all other messages.

        ``allowed`` returns whether it may send now.
        """
        self._outreach = outreach
        self._allowed = allowed
        self._database = database
        self._clock = clock
        self._server = server
        self._identity = identity
        self._journal = journal
        self._timing = timing or SenderTiming()
        self._unrecorded: list[Callable[[Tx], Awaitable[None]]] = []  # failed attempts
        self._first_seen: dict[str, float] = {}  # of the claims of other senders, each with its heartbeat
        self._server_failures = 0
        self._connect_at = 0.0
        self._judge = attempts.Judge()
        self._replies: dict[Accepted, str] = {}  # to the messages in the journal
        self._limits_recorded = False
        database.watch.turned.append(lambda _: self._first_seen.clear())

    async def run(self) -> None:
        """Run until cancelled. While the database is unavailable, it waits."""
        self._journal.prepare()
        while True:
            more = False
            try:
                more = await self.step()
            except Unavailable as error:
                self._first_seen.clear()
                log_event("outgoing mail is waiting for the database", level="debug", reason=str(error))
            _raise_if_cancelled()
            if not more:
                await self._clock.sleep(self._timing.poll_s)

    async def step(self) -> bool:
        """Record open outcomes, then send due messages over one connection. Returns whether more may be due."""
        await self._record_outcomes()
        async with self._database.read() as connection:
            work = await transitions.pending_work(connection, outreach=self._outreach)
        if not self._database.watch.writable:
            raise Unavailable("the database takes no writes")
        if work["is_elsewhere"]:
            await self._write(transitions.hold_if_repeated)
            return True
        await self._record_limits(work)
        if not work["configured"]:
            await self._set_error("")
        await self._take_over(work["claims"])
        if work["outdated"]:
            await self._write(transitions.expire)
        needs_server = work["due"] or (work["error"] and not work["paused"] and not self._outreach)
        if not needs_server or not self._allowed() or self._clock.monotonic() < self._connect_at:
            return False
        return await self._use_server(work)

    async def _write(self, change: Callable[[Tx], Awaitable[_T]]) -> _T:
        async with self._database.write(SYSTEM) as tx:
            return await change(tx)

    async def _record_limits(self, work: Row) -> None:
        """Save the limits of the mail account in the database, if the saved ones differ.

        A sender does this only once, because another CRM server may have other settings.
        """
        server = self._server
        known = account_limits.of_account(server.host, server.user or self._identity.address, server.daily_limit)
        if not self._limits_recorded and known != (work["per_day"], work["per_minute"]):
            await self._write(partial(transitions.set_limits, limits=known))
        self._limits_recorded = True

    async def _record_outcomes(self) -> None:
        for accepted in self._journal.entries():
            await self._write(
                partial(transitions.record_sent, accepted=accepted, reply=self._replies.get(accepted, ""))
            )
            self._journal.remove(accepted)
        self._replies.clear()
        while self._unrecorded:
            await self._write(self._unrecorded[0])
            del self._unrecorded[0]

    async def _take_over(self, claims: list[str]) -> None:
        now = self._clock.monotonic()
        self._first_seen = {claim: self._first_seen.get(claim, now) for claim in claims}
        for claim, since in list(self._first_seen.items()):
            if now - since >= self._timing.takeover_s:
                await self._write(partial(transitions.take_over, claim_with_heartbeat=claim))

    async def _use_server(self, work: Row) -> bool:
        """Connect and send. A failure of the server is recorded once for all messages, which keep waiting."""
        session = SmtpSession(self._server, self._clock)
        try:
            await session.open()
            if not work["paused"]:
                if work["error"]:
                    await self._set_error("")
                elif self._server_failures:  # another sender has ended the pause
                    self._judge.note_accepted()
                self._server_failures = 0
            return await self._send_due(session, paused=work["paused"])
        except ServerFailed as failure:
            error = attempts.printable(str(failure))[:_MAX_SERVER_ERROR]
            self._pause(error, _MAX_RECONNECT_PAUSE_S)
            if attempts.cause_of(error) is attempts.RefusalCause.LIMIT:
                await self._write(partial(transitions.pause_queue, error=error))
            elif error != work["error"]:
                await self._set_error(error)
            return False
        finally:
            session.abort()

    async def _set_error(self, error: str) -> None:
        await self._write(partial(transitions.set_server_state, configured=True, error=error))

    def _pause(self, reason: str, max_s: float) -> None:
        pause = self._timing.reconnect_s * 2 ** min(self._server_failures, 10)
        self._connect_at = self._clock.monotonic() + min(pause, max_s)
        self._server_failures += 1
        log_event("cannot send mail", level="warning", reason=reason)

    async def _send_due(self, session: SmtpSession, *, paused: bool) -> bool:
        lease = partial(transitions.lease, duration=timedelta(seconds=self._timing.takeover_s), outreach=self._outreach)
        for _ in range(_MAX_PER_CONNECTION):
            mail = await self._write(partial(lease, paused=paused)) if self._allowed() else None
            if mail is None:
                await session.quit()
                return False
            failures = self._server_failures
            accepted = await self._attempt(session, mail)
            await self._record_outcomes()
            if not accepted:  # the connection may be in the middle of a message
                return self._server_failures == failures
            if paused:
                paused, self._server_failures = False, 0
                await self._set_error("")
        await session.quit()
        return True

    async def _attempt(self, session: SmtpSession, mail: Row) -> bool:
        """Try to send one message, and note the outcome for `_record_outcomes`. Returns whether it was accepted."""
        claim = UUID(self._clock.new_id())
        message = await self._compose(mail)
        if isinstance(message, SendingOutcome):
            return self._note(mail, claim, message)
        if (refusal := await session.transfer(self._identity.address, message)) is not None:
            return self._note(mail, claim, refusal)
        try:
            if not await self._write(
                partial(transitions.claim, mail=mail, claim_id=claim, message_id=message.message_id)
            ):
                return False
        except Unavailable:  # the claim may be committed; the dot is not sent
            self._note(mail, claim, SendingOutcome(Result.DEFERRED, "the database was unavailable"), pause=timedelta(0))
            raise
        return await self._finish(session, mail, claim)

    async def _compose(self, mail: Row) -> Composed | SendingOutcome:
        async with self._database.read() as connection:
            files = await transitions.files_of(connection, mail)
        try:
            return await asyncio.to_thread(compose, mail, files, self._identity)
        except BadInput as error:
            return SendingOutcome(Result.REJECTED, error.message)

    async def _finish(self, session: SmtpSession, mail: Row, claim: UUID) -> bool:
        """Send the dot. A process that is told to stop still waits briefly for the answer."""

        async def finish() -> bool:
            return self._note(mail, claim, await session.finish())

        answer = asyncio.create_task(finish())
        heartbeats = asyncio.create_task(self._send_heartbeats(claim))
        try:
            return await asyncio.shield(answer)
        except asyncio.CancelledError:
            with suppress(Unavailable, TimeoutError):
                async with asyncio.timeout(_SHUTDOWN_TIMEOUT_S):
                    await answer
                    await self._record_outcomes()
            raise
        finally:
            heartbeats.cancel()

    async def _send_heartbeats(self, claim: UUID) -> None:
        while True:
            await self._clock.sleep(self._timing.heartbeat_s)
            with suppress(Unavailable):
                await self._write(partial(transitions.heartbeat, claim_id=claim))

    def _note(self, mail: Row, claim: UUID, outcome: SendingOutcome, pause: timedelta | None = None) -> bool:
        if outcome.result is Result.ACCEPTED:
            self._journal.add((mail["id"], mail["resends"]))
            self._replies[mail["id"], mail["resends"]] = outcome.reply
            self._judge.note_accepted()
            return True
        outcome = self._judge.review(outcome, mail["to_address"], was_held=mail["held"])
        if outcome.result is Result.HELD:
            outcome = replace(outcome, reason=attempts.without_recipient(outcome.reason, mail["to_address"]))
            self._pause(outcome.reason, _MAX_REFUSAL_PAUSE_S)
            pause = timedelta(0)
        elif pause is None:
            pause = attempts.retry_delay(mail["attempts"] + 1, self._clock.random())
        self._unrecorded.append(
            partial(transitions.record_failure, mail=mail, claim_id=claim, outcome=outcome, pause=pause)
        )
        return False

"""Simulated customers who send questions to the CRM during the disaster, and a record of the answers.

Each customer sends one question after another, as the CRM's page does. Every question has its own idempotency key. If
no answer comes, or the answer is "try later", the same question is sent again with the same key. *Filed* (201) means
that the question is in the database. *Taken* (202) means that it is on two stores, and is filed when a database takes
writes again. Between two questions each customer looks at their own cases.

`judge_questions` compares the answers with the database: each confirmed question must exist once, in order.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any, Final

import psycopg

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.network.http_client import Response
from threefold_crm.edge.device_client import DeviceClient

FILED: Final = 201
TAKEN: Final = 202
_SEEN: Final = 200
_TOO_MANY: Final = 429
_TRY_LATER_FROM: Final = 500
_PAUSE_S: Final = 0.4
_RETRY_S: Final = 0.3


@dataclass(slots=True)
class Question:
    """A question and the answer to it. Times are from the monotonic clock."""

    who: str
    number: int
    asked: float
    status: int = 0  # FILED or TAKEN; 0: not confirmed yet
    confirmed_at: float = 0.0
    refusals: int = 0  # "try later", or no answer

    @property
    def subject(self) -> str:
        return f"Question {self.number} of {self.who}"


@dataclass(slots=True)
class CaseView:
    """A request for one's own cases: whether they were shown, and how old the shown data was."""

    at: float
    shown: bool
    age: str = ""
    why: str = ""  # the answer, if they were not shown


@dataclass(slots=True)
class CustomerRecord:
    """All questions and all looks at cases."""

    questions: list[Question] = field(default_factory=list)
    looks: list[CaseView] = field(default_factory=list)

    def since(self, moment: float) -> CustomerRecord:
        return CustomerRecord(
            [each for each in self.questions if each.confirmed_at >= moment or each.status == 0],
            [each for each in self.looks if each.at >= moment],
        )

    def count(self, status: int) -> int:
        return sum(each.status == status for each in self.questions)

    def longest_wait(self) -> float:
        """The longest time in seconds from a question to its confirmation."""
        return max((each.confirmed_at - each.asked for each in self.questions if each.status), default=0.0)

    def first(self, status: int, after: float) -> float | None:
        """When the first answer of this kind came after ``after``."""
        found = [each.confirmed_at for each in self.questions if each.status == status and each.confirmed_at >= after]
        return min(found, default=None)


class Customers:
    """Runs several customers at the same time, with a thread for each request."""

    def __init__(self, url: str, clock: Clock) -> None:
        self.record = CustomerRecord()
        self.url = url
        self._clock = clock
        self._stop = asyncio.Event()
        self._working: list[asyncio.Task[None]] = []

    async def enrol(self, name: str, link: str) -> None:
        """Enrol a customer with the invitation in ``link``, and let them ask questions from then on."""
        visitor = DeviceClient(self.url, self._clock)
        await asyncio.to_thread(visitor.enrol, link, f"{name}'s telephone")
        self._working.append(asyncio.create_task(self._work(name, visitor)))

    async def stop(self) -> None:
        """Stop all customers after their current question. Raises the error of a customer that failed."""
        self._stop.set()
        await asyncio.gather(*self._working)

    def cancel(self) -> None:
        for task in self._working:
            task.cancel()

    async def _work(self, name: str, visitor: DeviceClient) -> None:
        number = 0
        while not self._stop.is_set():
            number += 1
            question = Question(name, number, self._clock.monotonic())
            self.record.questions.append(question)
            await self._ask(visitor, question)
            await self._view_cases(visitor)
            await self._clock.sleep(_PAUSE_S)

    async def _ask(self, visitor: DeviceClient, question: Question) -> None:
        sent = {"subject": question.subject, "body": "It has stopped working. What can I do?"}
        key = secrets.token_urlsafe(16)
        while True:
            answer = await self._send(partial(visitor.send, "POST", "/api/v1/queries", sent, key=key))
            if answer is not None and answer.status in {FILED, TAKEN}:
                question.status, question.confirmed_at = answer.status, self._clock.monotonic()
                return
            if answer is not None and answer.status < _TRY_LATER_FROM and answer.status != _TOO_MANY:
                raise Unavailable(f"the CRM answered a question with {answer.status}: {answer.body[:300]!r}")
            question.refusals += 1
            await self._clock.sleep(_RETRY_S)

    async def _view_cases(self, visitor: DeviceClient) -> None:
        at = self._clock.monotonic()
        answer = await self._send(partial(visitor.send, "GET", "/api/v1/queries?limit=5"))
        shown = answer is not None and answer.status == _SEEN
        age = answer.headers.get("threefold-age", "") if answer is not None else ""
        why = "no answer" if answer is None else f"{answer.status}: {answer.body[:200]!r}"
        self.record.looks.append(CaseView(at, shown, age, "" if shown else why))

    async def _send(self, ask: Any) -> Response | None:
        try:
            answer: Response = await asyncio.to_thread(ask)
        except Unavailable:
            return None
        return answer


@dataclass(frozen=True, slots=True)
class QuestionsVerdict:
    promised: int
    unpromised: int  # sent, but never confirmed
    lost: tuple[str, ...]  # confirmed, but not in the database
    twice: tuple[str, ...]
    disordered: tuple[str, ...]  # stored before an earlier question of the same customer

    @property
    def exact(self) -> bool:
        return not (self.lost or self.twice or self.disordered)

    @property
    def sentence(self) -> str:
        if self.exact:
            return f"{self.promised:,} questions were confirmed: 0 are lost, 0 are duplicated, all are in order"
        wrong = [*self.lost, *self.twice, *self.disordered]
        return f"{len(wrong)} questions are lost, duplicated or out of order, the first: {wrong[0]}"


def judge_questions(conninfo: str, questions: Sequence[Question]) -> QuestionsVerdict:
    """Check all questions. The database returns them in the order in which they were stored."""
    with psycopg.connect(conninfo) as connection:
        rows = connection.execute(
            "SELECT subject FROM crm.queries WHERE subject LIKE 'Question %' ORDER BY created_at, id"
        ).fetchall()
    return judged(questions, [row[0] for row in rows])


def judged(questions: Sequence[Question], filed: Sequence[str]) -> QuestionsVerdict:
    """Compare the questions with ``filed``, the subjects in the database in their order. Pure."""
    times, place = Counter(filed), {subject: at for at, subject in enumerate(filed)}
    by_author: dict[str, list[str]] = {}
    for each in sorted(questions, key=lambda question: question.number):
        if each.subject in place:
            by_author.setdefault(each.who, []).append(each.subject)
    return QuestionsVerdict(
        promised=sum(each.status != 0 for each in questions),
        unpromised=sum(each.status == 0 for each in questions),
        lost=tuple(each.subject for each in questions if each.status and each.subject not in times),
        twice=tuple(subject for subject, count in times.items() if count > 1),
        disordered=tuple(
            later for mine in by_author.values() for one, later in pairwise(mine) if place[later] < place[one]
        ),
    )

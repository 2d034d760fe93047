"""Compares the answers that customers received with the database: each confirmed question must exist once, in order."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import psycopg

from threefold_crm.demo.customers import Question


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

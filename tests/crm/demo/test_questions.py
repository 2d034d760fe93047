"""The fail-over demo detects every lost, duplicated or reordered question of a customer."""

from __future__ import annotations

from threefold_crm.demo.customers import FILED, TAKEN, Question, judged


def question(customer: str, number: int, status: int = FILED) -> Question:
    return Question(customer, number, asked=0.0, status=status)


ASKED = [question("Ada", 1), question("Ada", 2, TAKEN), question("Bo", 1), question("Bo", 2, status=0)]
ADA_1, ADA_2, BO_1, BO_2 = (each.subject for each in ASKED)


def test_complete_results_are_accepted() -> None:
    assert judged(ASKED, [BO_1, ADA_1, ADA_2]).exact
    assert judged(ASKED, [ADA_1, BO_1, BO_2, ADA_2]).exact  # a question without a reply may be stored


def test_lost_duplicated_and_reordered_questions_are_reported() -> None:
    assert judged(ASKED, [ADA_1, BO_1]).lost == (ADA_2,)
    assert judged(ASKED, [ADA_1, ADA_2, ADA_2, BO_1]).twice == (ADA_2,)
    assert judged(ASKED, [ADA_2, ADA_1, BO_1]).disordered == (ADA_2,)
    assert "1 questions" in judged(ASKED, [ADA_1, BO_1]).sentence

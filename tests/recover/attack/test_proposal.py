"""Which state of the database is proposed after damage, and what a person sees of it."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

from tests.support.plain_output import unwrapped
from threefold.cli.recover import good_state
from threefold.cli.recover.options import RecoverOptions
from threefold.kernel.file_versions import FileVersions
from threefold.recover.attack.log_evidence import Harm, LogEvidence, RowDamage
from threefold.recover.attack.proposal import AttackDamage, periods, propose
from threefold.recover.damage.file_damage import ChangedFile, FileDamage
from threefold.recover.plan.targets import Time, parse_target
from threefold.storage.files.content import Outcome
from threefold.storage.files.file_version import Version, microseconds

NOON = datetime(2027, 1, 4, 12, tzinfo=UTC)


def at(minutes: float) -> datetime:
    return NOON + timedelta(minutes=minutes)


def damage(*rows: tuple[float, Harm], outcome=Outcome.DAMAGED, files=30, stores_until=None) -> AttackDamage:
    """A save in each minute from 9:00 to 12:30, and a rewritten file in every sixth second from noon on."""
    versions = [Version(b"file-%d" % number) for number in range(files)]
    changed = [ChangedFile(each, microseconds(at(n / 10)), outcome, (each,)) for n, each in enumerate(versions)]
    saves = [microseconds(at(minute + 0.5)) for minute in range(-180, 30)]
    changes = [RowDamage(at(minute), harm, f"public.{harm}: 2,000 updated") for minute, harm in rows]
    sets = [FileDamage("uploads", changed, ())] if files else []
    return AttackDamage(sets, LogEvidence(at(-1440), saves, changes), stores_until, [stores_until] * bool(stores_until))


def test_the_database_goes_back_to_before_the_first_damage_in_files_or_rows() -> None:
    assert propose(damage()).proposed[:3] == (NOON, None, 30)
    assert propose(damage((-10, Harm.DESTROYED))).proposed.before == at(-10)
    assert propose(damage((-170, Harm.RANDOM))).proposed.before == at(-170)
    assert propose(damage((5, Harm.DESTROYED), files=0, stores_until=at(30))).proposed.before == at(5)
    only_rows = propose(damage((5, Harm.RANDOM), files=0))
    assert (only_rows.proposed.before, only_rows.is_attack) == (at(5), True)


def test_own_work_never_moves_the_proposal() -> None:
    proposal = propose(damage((-170, Harm.DESTROYED), (-1, Harm.EDITED)))
    assert proposal.proposed.before == NOON
    assert [each.before for each in proposal.candidates] == [at(-170), at(-1), NOON, None]
    assert propose(damage((-1, Harm.EDITED), files=0, stores_until=at(30))).proposed.before is None
    assert propose(damage(files=1, stores_until=at(30))).proposed.before is None

    attacked = damage()
    attacked.sets[0].files.insert(0, ChangedFile(Version(b"own.gpg"), microseconds(at(-120)), Outcome.DAMAGED))
    assert propose(attacked).proposed.before == NOON


def test_what_the_content_cannot_prove_leaves_out_no_save() -> None:
    for unproven in (damage(outcome=Outcome.UNCLEAR), damage((0, Harm.DESTROYED), files=0)):
        proposal = propose(unproven)
        assert [each.before for each in proposal.candidates] == [NOON, None]
        assert proposal.proposed.before is None


def test_the_later_saves_are_offered_up_to_the_damage_to_rows() -> None:
    first, up_to_rows, all_saves = propose(damage((20, Harm.RANDOM))).candidates
    assert (first.left_out, up_to_rows.left_out, up_to_rows.harmed) == (30, 10, None)
    assert all_saves.harmed.at == at(20)


def test_the_table_counts_each_event_once() -> None:
    attacked = damage((20, Harm.RANDOM), stores_until=at(29))
    table = periods(attacked, propose(attacked))
    assert [sum(column) for column in list(zip(*table, strict=True))[2:]] == [32, 1, 30, 1]
    assert (NOON, NOON, 1, 0, 10, 0) in table
    assert (at(3), at(17), 15, 0, 0, 0) in table


def choose(found: AttackDamage, answers: list[str], monkeypatch, **options) -> good_state.GoodState:
    dialogue = SimpleNamespace(interactive=True, ask=lambda _: answers.pop(0), say=print)
    monkeypatch.setattr(good_state, "dialogue_of_process", lambda: dialogue)
    state = good_state.choose_good_state(found, RecoverOptions(**options))
    assert not answers
    return state


def test_a_person_takes_the_proposal_or_another_state(monkeypatch, capsys) -> None:
    state = choose(damage(), [""], monkeypatch)
    assert parse_target(state.to) == Time(NOON - timedelta(microseconds=1))
    assert (state.is_attack, state.file_versions) == (True, FileVersions.GOOD)
    assert "It leaves out 30 saves. (proposed)" in unwrapped(capsys.readouterr().out)

    assert choose(damage(), ["7", "2"], monkeypatch).to == "latest"
    assert choose(damage(), [], monkeypatch, to="immediate").to == "immediate"


def test_a_person_decides_about_unclear_files(monkeypatch) -> None:
    state = choose(damage(outcome=Outcome.UNCLEAR), ["no"], monkeypatch)
    assert (state.is_attack, state.to, state.file_versions) == (False, "latest", FileVersions.UNCLEAR)
    state = choose(damage(outcome=Outcome.UNCLEAR), ["", ""], monkeypatch)
    assert (state.is_attack, state.to, state.file_versions) == (True, "latest", FileVersions.GOOD)

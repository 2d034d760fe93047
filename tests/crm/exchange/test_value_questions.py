"""Which columns an import asks about, and what it suggests for their values."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from threefold_crm.exchange import column_mapping, value_counts, value_questions
from threefold_crm.exchange.combined_columns import ConsentReader
from threefold_crm.exchange.value_questions import ValueSurvey
from threefold_crm.model.record_types import RECORD_TYPES


def survey_of(name, cells, **more):
    header, rows = ["Name", name], [[f"Person {at}", cell] for at, cell in enumerate(cells)]
    columns = column_mapping.propose(RECORD_TYPES["contacts"], header, rows[:200])
    survey = ValueSurvey("contacts", header, columns, value_counts.count(header, rows), **more)
    return replace(survey, columns=value_questions.with_consent_marked(survey))


def asks(survey):
    return any(column.needs_answer for column in value_questions.value_columns(survey))


def saved(survey, cell):
    """The fields that a cell of the second column sets, or "bad"."""
    meanings = {
        column.at: {value_counts.key_of(each.value): each.meaning for each in column.values if each.meaning}
        for column in value_questions.value_columns(survey)
    }
    values = {}
    reader = ConsentReader(survey.header, [each.field for each in survey.columns], meanings, Counter())
    return "bad" if reader.read(2, ["Anna", cell], values) else " ".join(name for name in values if values[name])


@pytest.mark.parametrize(
    ("column", "stop", "go", "opt_out"),
    [
        ("Email Opt Out", "1", "0", "do_not_contact"),
        ("emailAddressIsOptedOut", "1", "", "do_not_contact"),
        ("HASOPTEDOUTOFEMAIL", "true", "false", "do_not_contact"),
        ("hs_email_optout", "true", "false", "do_not_contact"),
        ("Unsubscribed", "-1", "0", "do_not_contact"),
        ("Unsubscribed Mode", "Manual", "", "do_not_contact"),
        ("unsubscribed_at", "2025-01-02 10:00:00", "0000-00-00 00:00:00", "do_not_contact"),
        ("No permitir correo electrónico", "No permitir", "Permitir", "do_not_contact"),
        ("Opção de não receber e-mail", "1", "0", "do_not_contact"),
        ("Ne pas contacter", "O", "N", "do_not_contact"),
        ("Tags", "vip; do not contact", "vip", "do_not_contact"),
        ("Email Status", "Unsubscribed", "Verified", "do_not_contact"),
        ("Kontaktverbot", "1", "0", "do_not_contact"),
        ("Do not contact/call", "yes", "no", "do_not_contact"),
        ("Tags", "dado de baja", "vip", "do_not_contact"),
        ("doNotCall", "1", "", "no_calls"),
        ("Do Not Call checkbox", "yes", "no", "no_calls"),
        ("Non consentire chiamate telefoniche", "Non consentire", "Consenti", "no_calls"),
        ("Restriction", "Do not call", "no", "no_calls"),
        ("Keine Werbung erwünscht", "ja", "nein", "no_advertising"),
        ("Massen-E-Mails nicht zulassen", "Nicht zulassen", "Zulassen", "no_advertising"),
        ("Bulk Email", "Do Not Allow", "Allow", "no_advertising"),
        ("Person - Marketing status", "Unsubscribed", "", "no_advertising"),
    ],
)
def test_a_clear_column_needs_an_answer_only_on_the_page(column, stop, go, opt_out):
    survey = survey_of(column, [stop, go])
    assert (asks(survey), saved(survey, stop), saved(survey, go)) == (False, opt_out, "")
    assert asks(survey_of(column, [stop, go], confirms_all=True))


@pytest.mark.parametrize(
    "cell",
    [
        *("Accepts SMS Marketing:no", "Accepts Email Marketing:no", "has_newsletter:false", "Subscribed:no"),
        *("Marketing:No", "Allow emails:No", "Kontakt erlaubt:nein", "Acepta publicidad:no", "Einwilligung:nein"),
        *("Newsletter (oui/non):non", "Consent:R", "Email Marketing Consent:NEVER_SUBSCRIBED", "Phone:no"),
        *("status:blocklisted", "BLACKLISTED:1", "Gesperrt:ja", "DND:true", "is_dnc:1", "On suppression list:yes"),
        *("no_email:1", "No consent:yes", "Do Not Mail:1", "Do Not Sms:1", "donotsendmm:1", "Uncontactable:yes"),
        *("Exclude from mailings:yes", "Newsletter abgelehnt:ja", "phone_sanitized_blacklisted:True"),
        *("Opt in/out:out", "Opt-in/Opt-out:yes", "Subscribed/Unsubscribed:yes", "Opt-out revoked:yes"),
        *("Not blacklisted:yes", "Can unsubscribe:yes", "Werbesperre aufgehoben:ja", "Pension opt out:yes"),
        *("Photo consent:no", "DNC checked:yes", "Fecha de baja:12/03/2025", "UNSUB_CAMPAIGN_TITLE:Spring news"),
        *("Lawful Basis:Withdrawn", "Segment:DNC", "Do not call:on Mondays", "Spärrad:ja", "Nyhetsbrev:nej"),
        *("Bel me niet:1", "Must not be contacted:1", "Darf kontaktiert werden:0", "Do not text:2026-01-02"),
        *("Ohne Werbung:2026-01-02", "Marketing:declined", "Subscription status:out", "Allow email:refused"),
        *("Tags:Opted out of SMS", "Status:Marked as spam", "Mobile marketing opt out:yes", "Werbung unerwünscht:ja"),
    ],
)
def test_a_doubtful_column_needs_an_answer_also_in_the_api(cell):
    column, value = cell.split(":")
    assert asks(survey_of(column, [value]))
    answered = survey_of(
        column, [value], answers={"1": {value_counts.key_of(value_counts.value_of(value)): "no_calls"}}
    )
    assert (asks(answered), saved(answered, value)) == (False, "no_calls")


@pytest.mark.parametrize(
    ("cell", "on_page"),
    [
        *((each, True) for each in ("VIP:yes", "IsEmailBounced:true", "Total Orders:1", "Status:Active", "DNC:0")),
        *((each, False) for each in ("Mailing City:Bonn", "Lead Source:Newsletter", "Department:Marketing")),
        *((each, False) for each in ("HasOptedOutOfFax:true", "Opt-out last modified:2026-01-02", "Street:Block 5")),
        *((each, False) for each in ("Assistant:Robinson", "Unsubscribe URL:x.example/u", "Opt out:")),
    ],
)
def test_other_columns_set_nothing_and_the_api_does_not_ask(cell, on_page):
    column, value = cell.split(":")
    survey = survey_of(column, [value])
    assert (asks(survey), saved(survey, value)) == (False, "")
    assert asks(survey_of(column, [value], confirms_all=True)) is on_page


def test_an_odd_cell_under_a_clear_name_makes_only_its_own_row_bad():
    survey = survey_of("Opt out", ["yes", "no", "ask Dora"])
    assert (asks(survey), saved(survey, "yes"), saved(survey, "ask Dora")) == (False, "do_not_contact", "bad")


@pytest.mark.parametrize(("field", "cell"), [("subscribed", "no"), ("may_call", "no"), ("opt_out_note", "moved")])
def test_a_released_field_of_the_api_still_sets_do_not_contact(field, cell):
    survey = replace(
        survey_of("Flag", [cell]), columns=[column_mapping.Column("full_name"), column_mapping.Column(field)]
    )
    assert (asks(survey), saved(survey, cell).split()[0]) == (False, "do_not_contact")


def test_a_no_among_many_reasons_is_no_opt_out():
    survey = survey_of("Remark", [f"reason {at}" for at in range(40)] + ["no", "NULL"])
    survey = replace(survey, columns=[survey.columns[0], column_mapping.Column("opt_out_note")])
    assert [saved(survey, cell) for cell in ("reason 7", "no", "NULL", "")] == ["do_not_contact", "", "", ""]


def test_an_earlier_nothing_cancels_neither_a_clear_opt_out_nor_a_mapping():
    for name, chosen in (("Email Opt Out", ""), ("Gesperrt", column_mapping.CHOSEN)):
        survey = survey_of(name, ["ja"], confirms_all=True)
        columns = [survey.columns[0], column_mapping.Column("do_not_contact", chosen)]
        survey = replace(survey, columns=columns, remembered={value_questions.memory_key(survey, 1, "ja"): "nothing"})
        assert (asks(survey), saved(survey, "ja")) == (True, "do_not_contact")


@pytest.mark.parametrize(("name", "cell", "many"), [("Photo consent", "no", 1), ("Email", "a@x.example", 0)])
def test_leaving_a_column_out_is_remembered_only_if_it_was_asked_about(name, cell, many):
    survey = survey_of(name, [cell], confirms_all=True)
    left_out = replace(survey, columns=[survey.columns[0], column_mapping.Column("", column_mapping.CHOSEN)])
    assert list(value_questions.to_remember(left_out).values()) == ["nothing"] * many


def test_one_refusal_among_many_values_is_found_at_the_end_of_the_file():
    cells = [f"tag {at}" for at in range(60_000)] + ["", "vip; Blocklisted", "vip;blocklisted"]
    survey = survey_of("Tags", cells)
    assert dict(survey.counts[1]) == {"*": 60_000, "Blocklisted": 2, "": 1}
    assert asks(survey)
    answered = replace(survey, answers={"1": {"blocklisted": "do_not_contact"}})
    assert [saved(answered, cell) for cell in cells[-4:]] == ["", "", "do_not_contact", "do_not_contact"]


def test_a_column_with_few_values_is_offered_and_takes_an_answer():
    (offered,) = value_questions.value_columns(survey_of("Group", ["A", "b", "B"], confirms_all=True))
    assert (offered.needs_answer, [(each.value, each.count) for each in offered.values]) == (
        False,
        [("b", 2), ("A", 1)],
    )
    assert saved(survey_of("Group", ["A", "b"], answers={"1": {"b": "no_advertising"}}), "B") == "no_advertising"


def test_an_answer_for_empty_cells_counts_also_in_an_empty_column():
    assert saved(survey_of("Consent date", [""], answers={"1": {"": "no_advertising"}}), "") == "no_advertising"


def test_the_answer_for_a_code_is_remembered_only_for_the_same_columns():
    def key(header, value):
        survey = ValueSurvey("queries", header, [column_mapping.Column("status")] * len(header), [])
        return value_questions.memory_key(survey, 0, value)

    assert key(["Status", "Title"], "Parked") == key(["STATUS", "Subject"], "parked")
    assert key(["Status", "Title"], "2") != key(["Status", "Subject"], "2")

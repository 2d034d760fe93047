"""An import of deals asks for what the file leaves open: a stage, a date, an amount or a currency."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.crm.exchange.test_import_files import send, stored
from tests.support.crm.api_world import Api, api
from tests.support.waiting import Polls

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server() -> AsyncIterator[Api]:
    async with api() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def env(server: Api) -> Api:
    await server.pg.sql("UPDATE crm.deals SET deleted_at = now() WHERE deleted_at IS NULL")
    await server.pg.sql("DELETE FROM crm.import_meanings")
    return server


def deals(header: str, *rows: str) -> str:
    return "\n".join([f"Deal name,{header}", *(f"Kiln {at},{row}" for at, row in enumerate(rows))])


async def saved(env: Api, field: str) -> str:
    return " ".join(str(value) for (value,) in await stored(env, "deals", field))


@pytest.mark.parametrize(
    ("file", "field", "expected"),
    [
        (deals("Stage", "3 - Proposal (60%)", "closedwon", "4-Close"), "stage", "proposal won negotiation"),
        (deals("Stage,Is Closed Won", "Lead,true", "Lead,false", "Won,false"), "stage", "won lead negotiation"),
        (deals("Stage,IsClosed,IsWon", "Lead,1,0", "Lead,0,0", "Lost,1,1"), "stage", "lost lead won"),
        (deals("Stage,Result", "Won,Lost", "Demo,"), "stage", "lost proposal"),
        (deals("Stage,Won time,Lost time", "Demo,2020-01-02,", "Demo,,2020-01-02"), "stage", "won lost"),
        (deals("Status,Won time", "Open,2020-01-02"), "stage", "lead"),
        (
            deals("Deal - Expected close date,Deal - Won time", "2030-01-01,2020-01-02 09:00:00", "2030-01-01,"),
            "close_on",
            "2020-01-02 2030-01-01",
        ),
        (deals("Stage,Ist abgeschlossen und gewonnen", "Demo,wahr", "Demo,falsch"), "stage", "won proposal"),
        (deals("Stage,Está cerrado perdido", "Demo,true"), "stage", "lost"),
        (deals("Stage,Verdict,Lost Reason", "Won,Won,Price", "Lost,Lost,Price"), "stage", "won lost"),
        (deals("Stage,Close date,Visit", "Won,2020-01-02,", "Lead,,2030-01-01"), "close_on", "2020-01-02 None"),
        (deals("Actual revenue (USD),Est. revenue (GBP)", "5,4", ",4"), "currency", "USD GBP"),
        (deals("Amount,Currency", "5,\uff35\uff33\uff24"), "currency", "USD"),
        (deals("Stage,lead_value", "Won,800"), "value_cents", "80000"),
        (deals("Stage,Probability,Pipeline ID,Create Date", "Won,80,7,2020-01-02"), "close_on", "None"),
    ],
)
async def test_a_clear_file_needs_no_answer(env: Api, file: str, field: str, expected: str) -> None:
    answer = await send(env, "deals", file)
    assert await saved(env, field) == expected, answer.body


@pytest.mark.parametrize("column", ["Deal Stage", "Status"])
async def test_unknown_stages_are_asked_and_remembered(env: Api, column: str) -> None:
    names = ["Contract signed", "Offer declined", "Not qualified", "Almost won", "Won?", "Closed", "Lost contact", "17"]
    file = deals(column, "Closed Won", *names)
    refused = await send(env, "deals", file, bad_rows="skip")
    assert (refused.status, list(refused.json()["fields"]), await saved(env, "stage")) == (422, [column], "")
    (asked,) = (await send(env, "deals", file, dry_run="true")).json()["value_columns"]
    assert [each["value"] for each in asked["values"] if each["basis"] != "clear"] == names
    assert [each["meaning"] for each in asked["values"][1:5]] == ["won", "lost", "lost", ""]
    await send(env, "deals", file, meanings=json.dumps({column: {"offer declined": "lost", "*": "lead"}}))
    await send(env, "deals", f"Deal name,{column}\nLater,Offer declined")
    assert await saved(env, "stage") == f"won lead lost{' lead' * 6} lost"


async def test_each_stage_of_many_pipelines_has_its_own_answer(env: Api) -> None:
    file = deals("Stage", *["Lead"] * 200, *(f"Step {at}" for at in range(60)))
    await send(env, "deals", file, meanings=json.dumps({"Stage": {"Step 59": "won", "*": "lead"}}))
    assert await saved(env, "stage") == f"{'lead ' * 259}won"


@pytest.mark.parametrize(
    ("file", "question", "field", "expected"),
    [
        (deals("Stage,Vunnen", "Won,24.03.2020"), "close_on", "close_on", "2020-03-24"),
        (deals("Expected close date,Signed", "2030-01-01,24 Mar 2020"), "close_on", "close_on", "2020-03-24"),
        (deals("Stage,Volumen", "Won,800"), "value", "value_cents", "80000"),
        (deals("Amount,Contract total", "5,9", ",8", "0,7"), "value", "value_cents", "500 800 700"),
        (
            deals("Étape,Date de clôture prévue,Gain", "Gagné,2026-01-01,24/03/2020"),
            "close_on",
            "close_on",
            "2020-03-24",
        ),
        (deals("Stage,Pipeline value", "Won,800"), "value", "value_cents", "80000"),
        (deals("Amount,Ccy", "5,CHF", "5,usd"), "currency", "currency", "CHF USD"),
        (deals("Stage,Closed,Verdict", "Demo,yes,Won"), "outcome", "stage", "won"),
        (deals("Stage,Lost Reason", "Demo,Price", "Demo,"), "outcome", "stage", "lost proposal"),
        (deals("Amount,Column", "5,Proposal"), "stage", "stage", "proposal"),
        (deals("Stage,Verdict", "Demo,Won"), "outcome", "stage", "won"),
    ],
)
async def test_an_unused_column_is_asked_about(env: Api, file: str, question: str, field: str, expected: str) -> None:
    assert list((await send(env, "deals", file)).json()["fields"]) == [question]
    asked = (await send(env, "deals", file, dry_run="true")).json()
    columns = [each["field"] or each["question"] for each in asked["columns"]]
    await env.ask("POST", f"/imports/{asked['id']}/check", {"columns": columns})
    await env.ask("POST", f"/imports/{asked['id']}/run")
    async for _ in Polls("the imported deals"):
        if await saved(env, field):
            break
    assert await saved(env, field) == expected


@pytest.mark.parametrize(
    ("file", "question"),
    [
        (deals("Amount,Steg", "5,Vunnen"), "stage"),
        (deals("Amount,List", "5,Offer declined"), "stage"),
        (deals("Stage,State", "Demo,Unsuccessful"), "outcome"),
        (deals("Stage,Auftrag gewonnen", "Demo,ja"), "outcome"),
    ],
)
async def test_a_column_of_unknown_stages_or_results_is_asked_about(env: Api, file: str, question: str) -> None:
    assert list((await send(env, "deals", file)).json()["fields"]) == [question]


async def test_deals_without_a_stage_are_counted(env: Api) -> None:
    answer = await send(env, "deals", deals("Stage,Amount", "Lead,5", ",5"), dry_run="true")
    assert "1 row, the stage is missing" in " ".join(answer.json()["notes"])


async def test_a_date_that_only_late_rows_have_is_asked_about(env: Api) -> None:
    refused = await send(env, "deals", deals("Stage,Signed on", *["Lead,"] * 250, "Won,2020-01-02"))
    assert list(refused.json()["fields"]) == ["close_on"]


async def test_a_closed_deal_without_a_result_is_a_bad_row(env: Api) -> None:
    refused = await send(env, "deals", deals("Stage,Is Deal Closed?", "Won,true", "Demo,true"))
    assert list(refused.json()["fields"]) == ["row 3, Is Deal Closed?"]


async def test_the_currency_of_the_file_applies_where_a_row_names_none(env: Api) -> None:
    file = deals("Stage,Amount,Currency", "Won,5,", "Lead,$5,", "Lead,£5,", "Lead,5,USD", "Lead,5,$", "Lead,,")
    notes = " ".join((await send(env, "deals", file, dry_run="true")).json()["notes"])
    for note in ("1 row, the amount has no currency", "2 rows, the sign", "1 row, the deal is won, but", "worth 0.00"):
        assert note in notes
    assert list((await send(env, "deals", file, currency="QQQ")).json()["fields"]) == ["currency"]
    await send(env, "deals", file, currency="cad")
    assert await saved(env, "currency") == "CAD CAD GBP USD CAD CAD"
    await send(env, "products", "SKU,Name,Price\nK1,Kiln,5", currency="CHF")
    assert await env.pg.sql("SELECT currency FROM crm.products WHERE sku = 'K1'") == [("CHF",)]

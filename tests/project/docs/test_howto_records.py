"""The how-to for taking back a wrong change, followed on a protected database with the mistakes that it describes."""

from __future__ import annotations

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.terminal import terminal
from tests.support.ports import free_port
from tests.support.undo.site import records_site

PAGE = "docs/howto/take-back-a-wrong-change.md"


@pytest.mark.slow
async def test_take_back_a_wrong_change() -> None:
    async with records_site() as here, terminal() as shell:
        await here.sql("""CREATE TABLE customers (id int PRIMARY KEY, name text, city text);
            INSERT INTO customers SELECT n, CASE n WHEN 17 THEN 'Ada Lovelace' END, 'Porto'
            FROM generate_series(1, 3000) n""")
        own = {"THREEFOLD_CONFIG": str(here.site.config), "THREEFOLD_RECORDS__LISTEN": f"127.0.0.1:{free_port()}"}
        for name, value in (here.site.environment() | own).items():
            shell.variable(name, value)
        moment, wrong = await here.now(), await here.commit("UPDATE customers SET city = 'Berlin'")
        await here.sql("UPDATE customers SET city = 'Lisbon' WHERE id = 5")
        guide = Guide(PAGE, shell, {"7421": str(wrong), "2h": moment.isoformat()})
        assert f"threefold records undo {wrong}\n" in await guide.run()
        assert "Preview: 2,999 customers" in await guide.run()
        await guide.run()

        guide.words["7430"] = deleted = str(await here.commit("DELETE FROM customers WHERE id = 17"))
        assert "public.customers, key 17" in await guide.run()
        assert f"deleted by transaction {deleted}" in await guide.run()
        await guide.to("threefold records undo 7430 --restore-files")
        guide.skip("threefold records undo")  # tests/features/undo/test_files.py runs it
        await guide.to("threefold records serve")
        assert await here.sql("SELECT city, count(*) FROM customers GROUP BY 1 ORDER BY 1") == [
            ("Lisbon", 1),
            ("Porto", 2999),
        ]
        await (await guide.start("http://127.0.0.1")).interrupt()
        await guide.rest()

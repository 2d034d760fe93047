"""The HTML of a drill's report fits a phone and a desktop, and is accessible."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.browser.world import browser_user
from tests.support.sites.drill_reports import MASTER, drill_result
from threefold.features.drill.drill_result import Deviation
from threefold.features.drill.reports.contents import write_files
from threefold.features.drill.reports.signed_files import ReportSigner
from threefold.kernel.crypto.keys import Keyring

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


async def test_a_report_fits_the_screen(browser, tmp_path: Path) -> None:
    result = replace(drill_result("failed"), deviations=(Deviation("w" * 400, "ہم آپ کے ساتھ ہیں", "2031-01-25"),))
    _, files = write_files(result, 1, [], ReportSigner(Keyring(MASTER), "crm"), stores_reached=True)
    (tmp_path / "report.html").write_bytes(files["report.html"])
    async with browser_user(browser, tmp_path.as_uri()) as reader:
        await reader.page.goto((tmp_path / "report.html").as_uri())
        await reader.check_layout("drill-report")
        await reader.check_accessibility()
        assert reader.console_errors() == []

"""What a report contains, and what an auditor finds with the public key alone."""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import subprocess
from dataclasses import replace
from io import BytesIO
from pathlib import Path

import pytest
from pypdf import PdfReader

from tests.support.docs.pages import blocks
from tests.support.service.command import Done, threefold, write_secret
from tests.support.sites.drill_reports import MASTER, Machine, drill_result
from threefold.features.drill.reports.archive import read_report, write_report
from threefold.features.drill.reports.contents import write_files
from threefold.features.drill.reports.signed_files import FILE_NAMES, ReportSigner, examine, public_keys_in
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring

pytestmark = pytest.mark.slow

OTHER_MASTER = bytes(range(1, 33))


@pytest.fixture(scope="module")
def operator(stores, tmp_path_factory: pytest.TempPathFactory) -> Machine:
    machine = Machine(tmp_path_factory.mktemp("operator"), stores, "audited")
    for result in (drill_result(days_ago=200, recovery_s=40), drill_result("failed", 9), drill_result(recovery_s=50)):
        asyncio.run(machine.keep(result))
    machine.public_key()
    return machine


class Auditor:
    """Has a copy of the reports and the public key, and no settings."""

    def __init__(self, home: Path, operator: Machine) -> None:
        self.home, self.folder = home, Path(shutil.copytree(operator.reports, home / "reports"))
        self.key = Path(shutil.copy(operator.home / "drills.pem", home))
        self.reports = sorted(self.folder.iterdir())

    def verify(self, *arguments: str | Path) -> Done:
        return threefold("drill", "verify", *(arguments or [self.folder]), "--public-key", self.key)

    def problems(self, *options: str) -> list[tuple[str, str]]:
        return problems_of(self.verify(self.folder, *options, "--json"))


def problems_of(done: Done) -> list[tuple[str, str]]:
    found = [(each["report"][:4], each["kind"]) for each in json.loads(done.stdout.splitlines()[-1])["problems"]]
    assert done.code == (1 if found else 0)
    return found


@pytest.fixture
def auditor(operator: Machine, tmp_path: Path) -> Auditor:
    return Auditor(tmp_path, operator)


def test_html_and_pdf_have_the_ten_contents(auditor: Auditor) -> None:
    files = read_report(auditor.reports[2])
    record = json.loads(files["report.json"])
    pdf = " ".join(" ".join(page.extract_text() for page in PdfReader(BytesIO(files["report.pdf"])).pages).split())
    contents = {
        "1. Scope": ["Łucja Żak", record["drill"]["id"], record["drill"]["scope"]["next_due"]],
        "2. Scenario": ["The main site is flooded.", "15 min"],
        "3. Participants": ["Lead of the board", "Ada Admin"],
        "4. Log": ["Recover the newest state", record["drill"]["steps"][0]["sha256"][:16]],
        "5. Recovery": ["Restore the snapshot", "0/50000F0", "Lost writes"],
        "6. Integrity": ["14 constraints hold", "Log in, read and write", "orders_customer"],
        "7. Contact": ["311 by e-mail"],
        "8. Isolation": ["No network route", "The copy is removed", "0.02 USD"],
        "9. Deviations": ["Emil Employee", "2031-01-25"],
        "10. Objectives": ["15 min", "25 % longer than in drill 1", "Handwritten signature"],
        "Signature and chain": [record["previous"][0]["sha256"]],
        "Appendix": ["restored 12 files", "crm.contacts", "12,345"],
    }
    for text in (pdf, files["report.html"].decode().partition("<main>")[2]):
        starts = [text.index(title) for title in contents]
        for start, end, expected in zip(starts, [*starts[1:], None], contents.values(), strict=True):
            assert [each for each in expected if each not in text[start:end]] == []
    assert [each["outcome"] for each in record["trend"]] == ["passed", "failed"]
    assert b"<script>" not in files["report.html"]


def test_a_failed_report_says_so_and_does_not_move_the_due_date(auditor: Auditor) -> None:
    html = (auditor.reports[1] / "report.html").read_text()
    assert all(each in html for each in ("Drill report 2: failed", "Check the application", "the login was refused"))
    due = [json.loads((each / "report.json").read_text())["drill"]["scope"]["next_due"] for each in auditor.reports]
    assert due[0] == due[1] < due[2]


def test_intact_reports_verify_and_the_limit_is_stated(auditor: Auditor) -> None:
    done = auditor.verify(auditor.home)  # the folder above theirs
    assert (done.code, done.stderr) == (0, "")
    assert "Verified: 3 reports" in done.stdout
    assert "cannot show whether newer reports exist" in done.stdout
    assert "Verified: 2 reports" in auditor.verify(auditor.reports[1] / "report.pdf").stdout


def test_each_changed_byte_is_found(auditor: Auditor) -> None:
    files, keys, chosen = read_report(auditor.reports[1]), public_keys_in(auditor.key.read_text()), random.Random(18)
    assert not examine(files, keys).problem
    for name, data in files.items():
        places = {0, len(data) - 1, *chosen.sample(range(len(data)), min(len(data), 250))}
        flipped = (data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :] for at in places)
        for changed in (*flipped, data + b"\n", data[:-1], b""):
            assert examine({**files, name: changed}, keys, follow_endorsements=True).kind == "changed", name


@pytest.mark.parametrize("name", FILE_NAMES)
def test_a_changed_or_deleted_file_is_reported_for_its_report(auditor: Auditor, name: str) -> None:
    file = auditor.reports[1] / name
    file.write_bytes(file.read_bytes() + b" ")
    assert auditor.problems() == [("0002", "changed")]
    file.unlink()
    assert auditor.problems() == [("0002", "changed")]


@pytest.mark.parametrize(("removed", "missing"), [([0], ["0001"]), ([1], ["0002"]), ([0, 1], ["0002", "0001"])])
def test_a_missing_report_is_found(auditor: Auditor, removed: list[int], missing: list[str]) -> None:
    for index in removed:
        shutil.rmtree(auditor.reports[index])
    assert auditor.problems() == [(each, "missing") for each in missing]
    assert auditor.verify(auditor.reports[2]).code == 1
    assert "chain was not checked" in auditor.verify(auditor.reports[2], "--alone").stdout


def test_a_missing_newest_report_is_found_by_its_number_its_hash_or_the_stores(auditor: Auditor, operator) -> None:
    newest = operator.drill("list", "--json").result["reports"][-1]["sha256"]
    assert auditor.problems("--expect", newest.upper()) == auditor.problems("--expect", "3") == []
    shutil.rmtree(auditor.reports[2])
    assert auditor.problems() == []
    assert auditor.problems("--expect", "3") == [("0003", "missing")]
    assert auditor.problems("--expect", newest) == [(newest[:4], "missing")]
    assert problems_of(operator.drill("verify", auditor.folder, "--json")) == [("0003", "missing")]


def test_an_older_expectation_keeps_the_limit_and_a_copied_folder_counts_once(auditor: Auditor) -> None:
    shutil.copytree(auditor.reports[0], f"{auditor.reports[0]} - Copy")
    done = auditor.verify(auditor.folder, "--expect", "2")
    assert (done.code, done.stdout.count("valid"), "cannot show whether newer" in done.stdout) == (0, 3, True)
    assert all(each in done.stderr for each in ("the newest one is number 3", "is a copy"))
    done = auditor.verify(auditor.folder, "--expect", "5")
    assert all(each in done.stdout for each in ("0004 to 0005", "ask the operator"))


def test_reordered_reports_are_found(auditor: Auditor) -> None:
    first, second, _ = auditor.reports
    spare = first.rename(auditor.home / "spare")
    second.rename(first)
    spare.rename(second)
    assert auditor.problems() == [("0001", "reordered"), ("0002", "reordered")]


@pytest.mark.parametrize(("master", "system"), [(OTHER_MASTER, "crm"), (MASTER, "shop")], ids=["key", "system"])
def test_a_report_of_another_key_or_system_is_foreign(auditor: Auditor, master: bytes, system: str) -> None:
    summary, files = write_files(drill_result(), 4, [], ReportSigner(Keyring(master), system), stores_reached=True)
    write_report(auditor.folder / summary.name, files)
    assert auditor.problems() == [("0004", "foreign")]


def test_a_report_that_was_signed_again_breaks_the_chain(auditor: Auditor) -> None:
    result = replace(drill_result(), id=auditor.reports[0].name[5:])
    shutil.rmtree(auditor.reports[0])
    write_report(
        auditor.reports[0], write_files(result, 1, [], ReportSigner(Keyring(MASTER), "crm"), stores_reached=True)[1]
    )
    assert auditor.problems() == [("0001", "changed")]


def test_the_key_inside_a_report_is_never_trusted(auditor: Auditor) -> None:
    assert "the key inside a report proves nothing" in threefold("drill", "verify", auditor.folder).stderr
    auditor.key = auditor.reports[0] / "report.json"
    assert auditor.verify().code == 2


def test_an_empty_folder_is_not_verified(auditor: Auditor) -> None:
    (auditor.home / "empty").mkdir()
    done = auditor.verify(auditor.home / "empty")
    assert (done.code, "no report" in done.stderr) == (1, True)


async def test_an_auditor_follows_a_change_of_the_master_key(stores, tmp_path: Path) -> None:
    machine = Machine(tmp_path / "operator", stores, "rotated")
    await machine.keep()
    machine.public_key()
    write_secret(machine.home / "master.key", keyfile.encode(Keyring(MASTER, OTHER_MASTER)))
    await machine.keep()
    write_secret(machine.home / "master.key", keyfile.encode(Keyring(MASTER, OTHER_MASTER, prepared=True)))
    await machine.keep()  # on a host whose key file is one step behind
    auditor = Auditor(tmp_path, machine)
    done = auditor.verify()
    assert (done.code, "the key has changed" in done.stderr, "comes with the reports" in done.stderr) == (0, True, True)
    assert machine.drill("verify").code == 0
    if not (shutil.which("openssl") and shutil.which("jq")):
        pytest.skip("needs openssl and jq")
    assert _documented("endorsement", auditor.reports[1]).returncode == 0

    auditor.key = tmp_path / "new.pem"
    assert machine.drill("public-key", "--output", auditor.key).code == 0
    assert (auditor.verify().code, auditor.verify().stderr) == (0, "")
    earlier = [examine(read_report(auditor.reports[2]), public_keys_in(auditor.key.read_text())).summary]
    summary, files = write_files(drill_result(), 4, earlier, ReportSigner(Keyring(MASTER), "crm"), stores_reached=True)
    write_report(auditor.folder / summary.name, files)
    assert auditor.problems() == [("0004", "foreign")]


def _documented(word: str, folder: Path) -> subprocess.CompletedProcess[str]:
    script = next(each.text for each in blocks("docs/reference/drill-report.md") if word in each.text)
    return subprocess.run(["sh", "-ec", script], cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@pytest.mark.parametrize("damage", ["", *FILE_NAMES, "first", "middle"])
def test_openssl_and_sha256sum_verify_as_documented(auditor: Auditor, damage: str) -> None:
    if damage in FILE_NAMES:
        (auditor.reports[2] / damage).write_bytes((auditor.reports[2] / damage).read_bytes()[::-1])
    elif damage:
        shutil.rmtree(auditor.reports[damage == "middle"])
    done = _documented("sha256sum --check", auditor.folder)
    assert (done.returncode == 0) == (not damage), done

"""When a set is examined, and which versions it gets. tests/system/ransomware has the seeded attacks."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from random import Random

import pytest

from tests.support.ransomware.samples import zipped
from tests.support.storage.files import contents
from tests.system.ransomware.office import Office
from threefold.kernel.file_versions import FileVersions
from threefold.kernel.output.progress import NoProgress
from threefold.recover.damage import set_examination
from threefold.recover.damage.good_versions import GoodVersions
from threefold.recover.damage.set_examination import SetExamination, examine_sets
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.content_reader import ContentReader

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
async def office(tmp_path, virtual_time) -> AsyncIterator[Office]:
    made = Office(Random(1), tmp_path / "files")
    await made.open(0)
    yield made
    await made.agent.stop()


async def fill(office: Office, content=lambda number: b"letter %d " % number * 40, count=40) -> dict[str, bytes]:
    for number in range(count):
        office.write(f"old-{number}", content(number))
    await office.let_pass(7200)
    return dict(office.good)


def encrypt(office: Office, names) -> None:
    for name in names:
        (office.root / name).write_bytes(os.urandom(len(office.good[name])))


async def examined(
    office: Office, rule=None, *, is_attacked=False, accept=()
) -> tuple[GoodVersions | None, dict[str, bytes]]:
    await office.let_pass(1)
    async with open_catalogue(office.stores.another()) as catalogue:
        moment = catalogue.moment_at(None)
        examination = SetExamination(catalogue, moment, rule, NoProgress(), accept)
        await examine_sets([examination], office.primary.now_us() if is_attacked else None)
        if good := examination.good_versions():
            catalogue.correct(moment, good.corrections)
        return good, await contents(catalogue, moment)


async def test_content_is_read_only_after_a_run_of_overwrites(office, monkeypatch) -> None:
    read = set()

    class Counting(ContentReader):
        async def read(self, versions):
            read.update(versions := list(versions))
            return await super().read(versions)

    monkeypatch.setattr(set_examination, "ContentReader", Counting)
    names = list(await fill(office, count=400))
    for name in names[:4]:
        office.write(name, b"edited " + name.encode())
    for name in names[4:10]:
        office.delete(name)
    for name in names[10:30]:
        office.move(name, f"moved/{name}")
    assert (await examined(office))[0] is None
    assert not read

    for name in names[30:90]:
        office.write(name, b"edited " + name.encode())
    assert (await examined(office))[0] is None
    assert 0 < len(read) <= 48  # a sample


async def test_a_few_encrypted_files_count_only_after_an_attack_on_the_stores(office) -> None:
    before = await fill(office)
    encrypt(office, ["old-1", "old-2"])
    assert (await examined(office))[0] is None
    assert (await examined(office, is_attacked=True))[1] == before


async def test_files_that_were_random_before_get_the_earlier_version_unless_a_person_decides(office) -> None:
    before = await fill(office, lambda _: os.urandom(3000))
    encrypt(office, before)

    good, files = await examined(office)
    assert (good.damaged.count, good.unclear.count, len(good.unclear_versions), files) == (0, 40, 40, before)
    _, files = await examined(office, FileVersions.UNCLEAR)
    assert files == {name: (office.root / name).read_bytes() for name in before}


async def test_damage_that_was_repaired_no_longer_counts(office) -> None:
    before = await fill(office)
    for name in before:
        (office.root / f"{name}.locked").write_bytes(os.urandom(len(before[name])))
        (office.root / name).unlink()
    assert (await examined(office))[1] == before

    await office.let_pass(3600)
    for name, content in before.items():
        office.write(name, content)
    assert (await examined(office))[0] is None
    for name in list(before)[:6]:
        office.delete(name)
    assert (await examined(office))[0] is None


async def test_encrypted_uploads_during_a_clean_up_succeed_no_file(office) -> None:
    for name in await fill(office):
        office.delete(name)
    for number in range(8):
        office.write(f"upload-{number}", os.urandom(1000))
    assert (await examined(office))[0] is None


async def test_a_file_that_an_application_encrypts_each_day_is_no_attack(office) -> None:
    for name in list(await fill(office))[:8]:
        encrypt(office, [name])
        await office.let_pass(23 * 3600)
    assert (await examined(office))[0] is None


async def test_encryption_that_is_accepted_for_all_times_is_no_damage(office) -> None:
    before = await fill(office)
    encrypt(office, before)
    assert (await examined(office, accept=["encrypted:*"]))[0] is None
    assert (await examined(office, accept=["*", "mass-change:*", "encrypted:other@*"]))[1] == before


async def test_an_applications_new_key_is_no_attack_once_people_have_worked_on(office) -> None:
    encrypt(office, await fill(office, lambda _: os.urandom(3000)))
    await office.let_pass(2 * 86400)
    assert (await examined(office))[0].unclear.count == 40
    await office.upload()
    assert (await examined(office))[0] is None


async def test_files_that_were_renamed_long_before_their_encryption_get_their_names_back(office) -> None:
    before = await fill(office)
    for number, name in enumerate(before):
        office.move(name, f"x{number}")
    await office.let_pass(600)
    encrypt(office, office.good)
    assert (await examined(office))[1].items() >= before.items()


async def test_an_upload_with_the_attackers_ending_stays(office) -> None:
    names = list(await fill(office))
    office.write("earlier.zip", zipped(office.chance))
    await office.let_pass(60)
    for name in names[:20]:
        (office.root / f"{name}.zip").write_bytes(os.urandom(len(office.good[name])))
        (office.root / name).unlink()
    (office.root / f"{names[20]}.zip").write_bytes(os.urandom(100))  # the program was stopped here
    office.write("later.zip", zipped(office.chance))
    assert (await examined(office))[1] == office.good


async def test_a_file_with_an_extension_that_only_the_attacker_uses_is_left_out(office) -> None:
    before = await fill(office)
    for number, name in enumerate(before):
        (office.root / f"{number:x}.crypt").write_bytes(os.urandom(len(before[name]) + 16))
        (office.root / name).unlink()
    (office.root / "unpaired.crypt").write_bytes(os.urandom(99_000))
    assert (await examined(office))[1] == before


async def test_deleted_files_come_back_only_beside_another_sign(office) -> None:
    before = await fill(office)
    for name in list(before)[:30]:
        office.delete(name)
    assert (await examined(office))[1] == office.good
    good, files = await examined(office, is_attacked=True)
    assert (good.unclear.count, files) == (30, before)


async def test_an_accepted_change_is_good_unless_the_attacker_can_have_accepted_it(office) -> None:
    before = await fill(office)
    encrypt(office, before)
    await office.agent.until(lambda: "encrypted" in office.agent.problems, "the alert")
    key = office.agent.key_of("encrypted")
    await office.restart(accept=[office.agent.key_of("mass-change")])
    assert (await examined(office))[1] == before
    await office.restart(accept=[key])
    assert (await examined(office))[0] is None
    assert (await examined(office, is_attacked=True))[1] == before
    await office.let_pass(3 * 86400)
    assert (await examined(office, is_attacked=True))[0] is None

"""State files are replaced on a really full disk."""

from tests.support.full_disk import fill
from tests.support.postgres.cluster import small_disk
from threefold.kernel.disk.spare_files import SpareFiles


def test_files_come_and_go_although_every_freed_block_is_taken():
    with small_disk(1) as disk:
        files = SpareFiles(disk)
        files.refill()
        for number in range(50):
            for name in ("stays", "goes"):
                fill(disk)
                files.replace(disk / name, "x" * (50 - number))
                assert (disk / name).read_text() == "x" * (50 - number)
            files.remove(disk / "goes")
        assert not (disk / "goes").exists()

"""A restore verifies some megabytes of chunks before it writes the first of them."""

from threefold.engine.files.restoring.verifying import verified_pieces
from threefold.engine.files.restoring.work_list import Piece
from threefold.kernel.errors import Damaged
from threefold.storage.files.objects import Place
from threefold.storage.vault.chunker import CHUNK_BYTES
from threefold.storage.vault.read_groups import READ_BYTES


def _read(names, size):
    """Pieces whose chunks have these numbers as names, and take 10 bytes each in one pack."""
    return [
        (Place("key", "pack", 0, 10 * name, 10, size), Piece(b"path", b"%d" % name, 0, 1, size, 0, 0o600, 0, 0, 0, b""))
        for name in names
    ]


def test_chunks_are_verified_ahead_but_only_up_to_a_limit_of_their_plain_size():
    opened = []
    pieces = verified_pieces(_read(range(16), CHUNK_BYTES), lambda _, name: opened.append(name) or name)
    next(pieces)
    assert len(opened) == READ_BYTES // CHUNK_BYTES
    assert [data for _, _, data in pieces] == [b"%d" % name for name in range(1, 16)]


def test_a_shared_chunk_is_opened_once_and_a_damaged_one_concerns_only_its_pieces():
    opened = []

    def content(_, name):
        opened.append(name)
        if name == b"1":
            raise Damaged("damaged")
        return name

    found = [data for _, _, data in verified_pieces(_read([0, 0, 1, 1, 2], 1), content)]
    assert (found, opened) == ([b"0", b"0", None, None, b"2"], [b"0", b"1", b"2"])

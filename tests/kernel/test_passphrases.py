"""Passphrases and shares as users type them from paper."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

from threefold.host.init.create import new_passphrase
from threefold.kernel.crypto import shares, wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, printed_form, spellings
from threefold.kernel.errors import BadInput
from threefold.settings import master_keys

pytestmark = pytest.mark.usefixtures("quick_passphrases")

PRINTED = "4d6e2-6d3g8-z4atv-kkq6f-tfthe-d3qrn"
GROUPS = PRINTED.split("-")
KEYRING = Keyring(bytes(range(32)))
_, SHARES = shares.split(bytes(range(32)))
WORDS = SHARES[0].split()


@pytest.mark.parametrize(
    "typed",
    [
        PRINTED.upper(),
        PRINTED.replace("-", " "),
        PRINTED.replace("-", ""),
        PRINTED.replace("-", "\u2011"),
        PRINTED.replace("-", " \u2013 "),
        PRINTED.replace("-", "\u200b-\u00a0"),
        f"“{PRINTED}”",
        f"Recovery passphrase:  {PRINTED}",
        "\n".join(GROUPS),
        "\n".join(f"{number}. {group}" for number, group in enumerate(GROUPS, 1)),
        "".join(chr(ord(each) + 0xFEE0) for each in PRINTED),  # full width
    ],
)
def test_a_generated_passphrase_is_recognised_in_any_spelling(typed: str) -> None:
    assert printed_form(typed) == PRINTED
    assert spellings(typed)[:2] == (typed, PRINTED)


def test_a_generated_passphrase_is_in_its_normal_form() -> None:
    for _ in range(100):
        phrase = new_passphrase()
        assert printed_form(phrase) == phrase


def test_a_users_own_passphrase_is_first_tried_unchanged() -> None:
    own = "Don't panic, Zoë \u2013 correct horse"
    assert printed_form(own) is None
    assert spellings(own)[0] == own
    assert "don't panic - it is fine" in spellings("“don\u2019t panic \u2013 it is fine”")
    assert "correct horse battery" in spellings("correct horse", "correct horse\nbattery")
    assert "\ufeffcorrect horse" in spellings("correct horse")  # version 0.1 kept a file's byte order mark


@cache
def wrapped(text: str) -> bytes:
    return wrapped_keys.wrap(KEYRING, Passphrase(text), salt=bytes(16))


def test_a_passphrase_file_unwraps_the_key(tmp_path: Path) -> None:
    path = tmp_path / "phrase"
    path.write_bytes(f"{PRINTED.upper()}\r\n".encode("utf-16"))
    assert wrapped_keys.unwrap(wrapped(PRINTED), master_keys.passphrase_from(path)).ids == KEYRING.ids
    # A key that was wrapped with another spelling opens with the printed one.
    assert wrapped_keys.unwrap(wrapped(PRINTED.upper()), Passphrase(PRINTED)).ids == KEYRING.ids
    path.write_text("correct horse battery\nsecond line\n")
    keyring, exact = wrapped_keys.unwrap_exactly(wrapped("correct horse battery"), master_keys.passphrase_from(path))
    assert (keyring.ids, exact) == (KEYRING.ids, Passphrase("correct horse battery"))
    path.write_text(" \n")
    with pytest.raises(BadInput, match="no passphrase"):
        master_keys.passphrase_from(path)


def test_a_typing_error_is_located_without_showing_the_passphrase() -> None:
    assert wrapped_keys.likely_typing_error("4d6e2-6d3g8-z4atv-kkq6-tfthe-d3qrn") == "group 4 has 4 characters, not 5"
    assert (
        wrapped_keys.likely_typing_error("4d6e2-6d3g8-z4atv-kkq6f-tfthe")
        == "a passphrase from `threefold init` has 6 groups, this one has 5"
    )
    assert "group 2 has an invalid character" in wrapped_keys.likely_typing_error(PRINTED.replace("6d3g8", "6d3g0"))
    assert wrapped_keys.likely_typing_error("correct horse battery") == wrapped_keys.likely_typing_error(PRINTED) == ""


def columns(count: int) -> str:
    """The words numbered from top to bottom in `count` columns, and typed line by line."""
    rows = -(-len(WORDS) // count)
    numbered = [f"{number}. {word}" for number, word in enumerate(WORDS, 1)]
    return "\n".join("   ".join(numbered[row::rows]) for row in range(rows))


@pytest.mark.parametrize(
    "typed",
    [
        "\n".join(f"{number}. {word}" for number, word in enumerate(WORDS, 1)),
        " ".join(f"{number}{word}" for number, word in enumerate(WORDS, 1)),
        columns(3),
        "-".join(WORDS).upper(),
        "".join(word.title() for word in WORDS),
        "\u00a0".join(WORDS) + "\r\n",
        ", ".join(word[:4] for word in WORDS),
        f"# threefold: share 1 of 3, two are needed; crm, splitting 7\n{SHARES[0]}\n",
        f"share 1 of 3, two are needed; crm, splitting 7\n    {SHARES[0]}\n",
    ],
)
def test_shares_are_read_in_any_layout(tmp_path: Path, typed: str) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.write_bytes(typed.encode("utf-8-sig"))
    second.write_text(SHARES[1])
    assert master_keys.shares_from([first, second]).secret == bytes(range(32))


def test_a_misspelled_word_gets_a_suggestion(tmp_path: Path) -> None:
    typed = [*WORDS]
    typed[6] = "acadmic"
    with pytest.raises(BadInput, match="share 2: word 7 is not in the list of words") as caught:
        shares.combine([SHARES[1], " ".join(typed)])
    assert caught.value.hint == "did you mean academic (word 7)?"
    with pytest.raises(BadInput, match=re.escape("word 1, 2, 3, 4, 5 ... is not in the list")):
        shares.check("xqzt " * 33)
    (tmp_path / "empty").write_text("# a title\n\n")
    with pytest.raises(BadInput, match="does not contain a share"):
        master_keys.shares_from([tmp_path / "empty"])


@pytest.mark.parametrize(
    "page",
    [
        f"Threefold recovery sheet\nRecovery passphrase:  {PRINTED}\n\nKeep the paper where guests never are.",
        f"Keep this paper at the bank\n{PRINTED.upper().replace('-', ' ')}\n2026-12-18",
        f"the paper says {PRINTED}",
    ],
)
def test_a_passphrase_is_found_on_a_sheet_with_other_text(tmp_path: Path, page: str) -> None:
    path = tmp_path / "sheet"
    path.write_bytes(page.replace("\n", "\r\n").encode("utf-16"))
    assert wrapped_keys.unwrap(wrapped(PRINTED), master_keys.passphrase_from(path)).ids == KEYRING.ids


def test_every_word_of_a_users_own_passphrase_protects_the_key() -> None:
    own = "Seven green trees make great paper, but only in 1987 at Kew: sweet!"
    assert printed_form(own) == "seven-green-trees-great-paper-sweet"
    assert wrapped_keys.unwrap_exactly(wrapped(own), Passphrase(own))[1] == Passphrase(own)
    with pytest.raises(wrapped_keys.WrongOpener):
        wrapped_keys.unwrap(wrapped(own), Passphrase("seven green trees great paper sweet"))


@pytest.mark.parametrize(
    ("given", "used"),
    [
        ("\ufeffCorrect horse, battery\r", "Correct horse, battery"),
        (f"Recovery passphrase:  {PRINTED}", PRINTED),
        (PRINTED.upper().replace("-", " "), PRINTED),
        (f"my {PRINTED}", f"my {PRINTED}"),
    ],
)
def test_a_new_passphrase_opens_as_it_was_given(given: str, used: str) -> None:
    assert wrapped_keys.form_to_wrap(given) == used
    assert used in spellings(given)


def test_a_new_passphrase_file_with_several_lines_gives_a_warning(tmp_path: Path) -> None:
    path, warnings = tmp_path / "phrase", []
    path.write_text("correct horse battery\n\n")
    master_keys.new_passphrase_from(path, warnings.append)
    assert not warnings
    path.write_text("Passphrase of the CRM\ncorrect horse battery\n")
    assert master_keys.new_passphrase_from(path, warnings.append).text == "Passphrase of the CRM"
    assert warnings == [f"{path} has several lines: only the first is used as the passphrase"]


@pytest.mark.parametrize(
    "sheet",
    [
        f"Share 1: {SHARES[0]}",
        f"Anna's share (1 of 3)\n{SHARES[0]}\nKeep it in the safe. 18 December 2026",
        f"Share 1 of 3\n{columns(3)}\nDo not copy",
    ],
    ids=["label", "notes", "columns"],
)
def test_a_share_is_found_on_a_sheet_with_other_text(sheet: str) -> None:
    shares.check(sheet)
    assert shares.combine([sheet, SHARES[1]]).secret == bytes(range(32))


def test_one_file_may_contain_two_shares() -> None:
    assert shares.combine([f"First:\n{SHARES[0]}\nSecond:\n{SHARES[2]}"]).secret == bytes(range(32))

"""Properties of keyrings, key files, wrapped keys and shares: they open again, and damage differs from a wrong key."""

from __future__ import annotations

import json
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.kernel.crypto import keyfile, shares, wrapped_keys
from threefold.kernel.crypto.keys import Keyring, Sealer, key_id_of, new_master
from threefold.kernel.crypto.shares import RestoredSecret
from threefold.kernel.crypto.wrapped_keys import Passphrase, WrongOpener
from threefold.kernel.errors import BadInput, Damaged, UnknownMasterKey

CHANCE = random.Random(5)
M0 = new_master(CHANCE.randbytes)
M1 = new_master(CHANCE.randbytes, [key_id_of(M0)])
M2 = new_master(CHANCE.randbytes, [key_id_of(M0), key_id_of(M1)])
OLD, BOTH, ALL = Keyring(M0), Keyring(M0, M1), Keyring(M0, M1, M2)
NONCE, HEADER, SALT = bytes(12), b"header", bytes(range(16))
SPLIT, SHARES = shares.split(bytes(range(32)))
BY_SHARES = RestoredSecret(SPLIT, bytes(range(32)))
PHRASE = Passphrase("a passphrase")
WRAPPED = wrapped_keys.wrap(BOTH, PHRASE, salt=SALT)


@given(st.binary(max_size=300))
def test_newer_keyring_opens_old_data_and_an_older_one_names_the_missing_key(plain: bytes) -> None:
    for ring in (OLD, BOTH, ALL):
        sealed = ring.sealer("p").seal(plain, nonce=NONCE, header=HEADER)
        assert ALL.sealer("p").open(sealed, nonce=NONCE, header=HEADER) == plain
    with pytest.raises(UnknownMasterKey) as raised:
        OLD.sealer("p").open(sealed, nonce=NONCE, header=HEADER)
    assert raised.value.key_id == ALL.key_id


@given(st.integers(0, 8 * 47 - 1))
def test_flipped_bit_is_damage_and_not_another_key(bit: int) -> None:
    sealed = bytearray(BOTH.sealer("p").seal(b"nineteen bytes long", nonce=NONCE, header=HEADER))
    assert len(sealed) == 47
    sealed[bit // 8] ^= 1 << bit % 8
    with pytest.raises(Damaged) as raised:
        BOTH.sealer("p").open(bytes(sealed), nonce=NONCE, header=HEADER)
    assert not isinstance(raised.value, UnknownMasterKey)


def test_data_of_the_first_version_belongs_to_the_first_key() -> None:
    sealed = Sealer(OLD.subkey("p")).seal(b"old", nonce=NONCE, header=HEADER)
    assert ALL.sealer("p").open(sealed, nonce=NONCE, header=HEADER) == b"old"


def test_prepared_key_opens_but_does_not_seal() -> None:
    ring = OLD.followed_by(M1)
    assert (ring.key_id, ring.newest) == (OLD.key_id, BOTH.key_id)
    sealed = BOTH.sealer("p").seal(b"new", nonce=NONCE, header=HEADER)
    assert ring.sealer("p").open(sealed, nonce=NONCE, header=HEADER) == b"new"
    assert OLD.sealer("p").open(ring.sealer("p").seal(b"x", nonce=NONCE, header=b""), nonce=NONCE, header=b"") == b"x"
    assert ring.activated().key_id == BOTH.key_id
    with pytest.raises(BadInput, match="prepared already"):
        ring.followed_by(M2)


def test_key_files_are_read_back_and_errors_show_no_secret() -> None:
    for ring in (OLD, BOTH, ALL, OLD.followed_by(M1)):
        again = keyfile.decode(b"# a remark\n" + keyfile.encode(ring).encode())
        assert (again.masters(), again.key_id, again.prepared) == (ring.masters(), ring.key_id, ring.prepared)
    for text in (b"", b"# nothing\n", b"next:\n", b"not base64!\n", b"c2hvcnQ=\n", keyfile.encode(OLD).encode() * 2):
        with pytest.raises(BadInput) as raised:
            keyfile.decode(text)
        assert "c2hv" not in str(raised.value) + raised.value.hint
    assert M0.hex() not in repr(ALL)


def test_new_master_key_has_another_id() -> None:
    drawn = iter([M0, bytes(32), M2])
    assert new_master(lambda _: next(drawn), [key_id_of(M0), key_id_of(bytes(32))]) == M2


@pytest.mark.parametrize("opener", [PHRASE, BY_SHARES], ids=["passphrase", "shares"])
def test_wrapped_key_gives_the_whole_keyring_or_the_correct_error(opener: wrapped_keys.Opener) -> None:
    wrapped = wrapped_keys.wrap(OLD.followed_by(M1), opener, salt=SALT)
    ring = wrapped_keys.unwrap(wrapped, opener)
    assert (ring.masters(), ring.key_id) == ((M0, M1), BOTH.key_id)
    for other in (Passphrase("another"), RestoredSecret(SPLIT, bytes(32)), RestoredSecret(SPLIT ^ 1, bytes(range(32)))):
        with pytest.raises(WrongOpener):
            wrapped_keys.unwrap(wrapped, other)
    said = wrapped_keys.describe(wrapped)
    assert (said.key_id, said.keys) == (BOTH.key_id, BOTH.ids)


@given(st.integers(0, 8 * len(WRAPPED) - 1))
def test_flipped_bit_of_a_wrapped_key_is_damage_and_not_a_wrong_passphrase(bit: int) -> None:
    hurt = bytearray(WRAPPED)
    hurt[bit // 8] ^= 1 << bit % 8
    with pytest.raises(Damaged):
        wrapped_keys.describe(bytes(hurt))


def test_only_a_key_holder_can_replace_a_wrapped_key() -> None:
    wrapped = wrapped_keys.wrap(BOTH, PHRASE, salt=SALT, replaces=["keys/old"])
    assert wrapped_keys.is_authentic(wrapped, BOTH)
    assert wrapped_keys.is_authentic(wrapped, ALL)
    assert not wrapped_keys.is_authentic(wrapped, OLD)
    forged = json.loads(wrapped) | {"replaces": ["keys/old", "keys/good"]}
    forged["digest"] = wrapped_keys.digest(wrapped_keys._authenticated(forged)).hex()
    body = json.dumps(forged).encode()
    assert wrapped_keys.describe(body).replaces == ("keys/old", "keys/good")
    assert not wrapped_keys.is_authentic(body, BOTH)
    with pytest.raises(WrongOpener):
        wrapped_keys.unwrap(body, PHRASE)


def test_wrapped_key_cannot_cause_high_memory_use() -> None:
    record = json.loads(WRAPPED) | {"n": 2**40}
    record["digest"] = wrapped_keys.digest(wrapped_keys._authenticated(record)).hex()
    with pytest.raises(Damaged):
        wrapped_keys.unwrap(json.dumps(record).encode(), PHRASE)


def test_wrapped_key_of_the_first_version_opens() -> None:
    first = wrapped_keys._record(WRAPPED) | {"version": 1, "key_id": OLD.key_id}
    lock = Sealer(wrapped_keys._lock({"version": 1}, PHRASE, SALT))
    sealed = lock.seal(M0, nonce=SALT[:12], header=OLD.key_id.encode())
    body = json.dumps(first | {"sealed": wrapped_keys._text(sealed)}).encode()
    assert wrapped_keys.unwrap(body, PHRASE).ids == OLD.ids
    with pytest.raises(WrongOpener):
        wrapped_keys.unwrap(body, Passphrase("another"))


@given(st.permutations(range(3)), st.sampled_from([2, 3]), st.binary(min_size=32, max_size=32))
def test_any_two_shares_give_the_secret(order: list[int], count: int, secret: bytes) -> None:
    split, made = shares.split(secret)
    assert shares.combine([f"  {made[each]} ".upper() for each in order[:count]]) == RestoredSecret(split, secret)


@given(st.integers(0, 2), st.integers(0, 32), st.integers(1, 1023))
def test_wrong_word_is_named_by_its_position_and_not_shown(which: int, place: int, by: int) -> None:
    words = SHARES[which].split()
    words[place] = shares.WORDLIST[(shares.WORDLIST.index(words[place]) + by) % 1024]
    others = [text for each, text in enumerate(SHARES) if each != which]
    with pytest.raises(BadInput) as raised:
        shares.combine([others[0], " ".join(words)])
    assert f"the checksum of share 2 is wrong: word {place + 1} is wrong" in str(raised.value)
    assert not set(words) & set(f"{raised.value} {raised.value.hint}".split()) - {"share", "word"}


def test_errors_of_shares_name_the_reason() -> None:
    _, later = shares.split(bytes(32))
    swapped = " ".join(sorted(SHARES[0].split()))
    for given_, why in [
        ([SHARES[0]], "only 1 was given"),
        ([SHARES[0], SHARES[0]], "only 1 was given"),
        ([SHARES[0], later[1]], "of different splittings"),
        ([SHARES[0], SHARES[1].replace(" ", " xyzzy ", 1)], "share 2: word 2 is not in the list"),
        ([SHARES[0], SHARES[1].rpartition(" ")[0]], "share 2 has 32 words, not 33"),
        ([swapped, SHARES[1]], "the checksum of share 1 is wrong: more than one word"),
    ]:
        with pytest.raises(BadInput, match=why):
            shares.combine(given_)

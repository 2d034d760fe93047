"""Wrapped keys: encrypted copies of the keyring in each store, unlocked by the passphrase or by two of three shares.

Each object contains the whole keyring: the newest master key and all earlier ones. So one store and the passphrase are
sufficient to read everything, even after key rotations. The format is JSON, version 2:

    key_id      the id of the newest master key
    keys        the ids of all master keys, oldest first
    opened_by   "passphrase" (scrypt, RFC 7914, with n, r, p) or "shares" (with the number of the splitting)
    replaces    the wrapped keys that this one replaces; each is deleted as soon as its retention lock ends
    salt        16 random bytes, from which the encryption key is derived; used once
    sealed      the text of the key file (keyfile.py), AES-256-GCM, with all other fields as associated data
    vouched     HMAC-SHA256 of all other fields with the newest master key: proves that ``replaces`` is genuine
    digest      SHA-256 of all other fields: distinguishes accidental damage from a wrong passphrase

Version 1 contains a single master key, encrypted with a passphrase (n = 2^15), and has no digest. Pure.

`threefold init` prints a passphrase of six groups of five characters. Users may type it in capitals, with blanks, or
without hyphens: all these forms unlock the same key. A passphrase that the user has chosen is first tried as typed,
then with the changes that editors and keyboards may have made.
"""

from __future__ import annotations

import hmac
import json
import re
import unicodedata
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import KEY_BYTES, NONCE_BYTES, Keyring, Sealer, digest
from threefold.kernel.crypto.shares import RestoredSecret as Shares
from threefold.kernel.errors import BadInput, Damaged
from threefold.kernel.parsing.text_file import plain_blanks, stripped

ALPHABET: Final = "abcdefghjkmnpqrstuvwxyz23456789"  # without characters that look similar
GROUPS: Final = 6
GROUP_CHARACTERS: Final = 5
_MARK: Final = "\ufeff"
_SINGLE: Final = dict.fromkeys(map(ord, "\u2018\u2019\u201a\u201b\u2032\u00b4`"), "'")
_DOUBLE: Final = dict.fromkeys(map(ord, "\u201c\u201d\u201e\u201f\u2033\u00ab\u00bb"), '"')
_DASHES: Final = dict.fromkeys(map(ord, "\u2010\u2011\u2012\u2013\u2014\u2015\u2212"), "-")
_QUOTED: Final = re.compile(r"""(["'])(.+)\1""", re.DOTALL)
_GROUP: Final = f"[{ALPHABET}]{{{GROUP_CHARACTERS}}}"
_PRINTED: Final = re.compile(rf"\b{_GROUP}(?:-{_GROUP}){{{GROUPS - 1}}}\b")
_LABEL: Final = re.compile(r"(?:new )?(?:recovery )?passphrase ?:", re.IGNORECASE)
_MAX_FROM_PAGE: Final = 3  # each form costs one key derivation

SALT_BYTES: Final = 16
# 128 MiB of memory and a third of a second: the minimum that OWASP recommends.
_SCRYPT: Final = {"n": 2**17, "r": 8, "p": 1}
_FIRST_SCRYPT: Final = {"n": 2**15, "r": 8, "p": 1}
_MAX_BYTES: Final = 2**20  # a hundred master keys need about 1 % of it
_KEY_ID: Final = re.compile("[0-9a-f]{16}")


def printed_form(text: str) -> str | None:
    """Normalise a typed passphrase to the six hyphenated groups that `threefold init` prints.

    Returns None if ``text`` is not such a passphrase.
    """
    words = _words(text)
    groups = [word for word in words if len(word) == GROUP_CHARACTERS and set(word) <= set(ALPHABET)]
    joined = "".join(words)
    if len(groups) != GROUPS:  # grouped differently, or not at all: there must be no other text
        if len(joined) != GROUPS * GROUP_CHARACTERS or not set(joined) <= set(ALPHABET):
            return None
        groups = [joined[at : at + GROUP_CHARACTERS] for at in range(0, len(joined), GROUP_CHARACTERS)]
    return "-".join(groups)


def form_to_wrap(text: str) -> str:
    """Return the spelling of a passphrase with which a new wrapped key is encrypted.

    `spellings` finds that spelling from ``text`` again. A user's own passphrase is kept, except for white space at its
    ends, which a passphrase file cannot give.
    """
    clean = stripped(text)
    printed = printed_form(clean)
    label = _LABEL.match(clean)
    characters = "".join(_words(clean[label.end() :] if label else clean))
    return printed if printed and printed.replace("-", "") == characters else clean or text


def spellings(text: str, page: str = "") -> tuple[str, ...]:
    """Return all spellings of a typed passphrase that are worth trying on a wrapped key.

    The order is: as typed, as printed, and without the changes of editors and keyboards. ``page`` is the whole file, if
    ``text`` is its first line.
    """
    clean = stripped(text)
    plain = " ".join(plain_blanks(clean).translate(_SINGLE).translate(_DOUBLE).translate(_DASHES).split())
    quoted = _QUOTED.fullmatch(plain)
    forms = [text, printed_form(text), clean, plain, quoted and quoted[2]]
    forms += [unicodedata.normalize("NFC", clean), unicodedata.normalize("NFD", clean)]
    if page != text:
        forms += [printed_form(page), " ".join(plain_blanks(page).split())]
    forms += _on_page(page or text)
    forms.append(_MARK + clean)  # version 0.1 included the byte order mark of the file
    return tuple(dict.fromkeys(form for form in forms if form))


def _on_page(page: str) -> list[str]:
    """Find the passphrases on a page with other text too, such as a recovery sheet or the output of `init`."""
    lines = plain_blanks(page).splitlines()
    found = _PRINTED.findall("\n".join(lines).translate(_DASHES).lower())
    found += [stripped(line[label.end() :]) for line in lines if (label := _LABEL.search(line))]
    found += [phrase for line in lines if (phrase := printed_form(line))]
    return list(dict.fromkeys(filter(None, found)))[:_MAX_FROM_PAGE]


def _words(text: str) -> list[str]:
    """Split a typed passphrase into its groups of letters and digits, in lower case."""
    return re.findall(r"[^\W_]+", unicodedata.normalize("NFKC", plain_blanks(text)).lower())


def likely_typing_error(text: str) -> str:
    """Describe a likely typing error in a rejected passphrase, without revealing any of its characters.

    Returns "" if the text does not look like a mistyped passphrase of `threefold init`.
    """
    words = _words(text)
    if abs(len(words) - GROUPS) > 1 or sum(len(word) == GROUP_CHARACTERS for word in words) < GROUPS - 2:
        return ""
    if len(words) != GROUPS:
        return f"a passphrase from `threefold init` has {GROUPS} groups, this one has {len(words)}"
    for number, word in enumerate(words, start=1):
        if len(word) != GROUP_CHARACTERS:
            return f"group {number} has {len(word)} characters, not {GROUP_CHARACTERS}"
        if not set(word) <= set(ALPHABET):
            return f"group {number} has an invalid character: printed passphrases never contain 0, 1, i, l or o"
    return ""


@dataclass(frozen=True, slots=True)
class Passphrase:
    """A passphrase for a wrapped key. ``text`` is what the user typed."""

    text: str = field(repr=False)
    page: str = field(default="", repr=False)  # the whole file, because a passphrase may be on several lines


Opener = Passphrase | Shares


@dataclass(frozen=True, slots=True)
class WrappedKeyInfo:
    """The unencrypted fields of a wrapped key. ``split`` is the number of the splitting, if shares unlock it."""

    key_id: str
    keys: tuple[str, ...]
    opened_by: str
    split: int | None = None
    first: bool = False  # format version 1, which is not authenticated by a master key
    replaces: tuple[str, ...] = ()  # obsolete wrapped keys, which may remain because of a retention lock

    @property
    def words(self) -> str:
        """Name what unlocks this wrapped key, for messages: a passphrase, or the shares of a certain splitting."""
        return f"shares of splitting {self.split}" if self.split is not None else "a passphrase"


class WrongOpener(BadInput):
    """The wrapped key is intact, but the passphrase or the shares are wrong."""


class UnsuitedOpener(WrongOpener):
    """A passphrase was given for a wrapped key that needs shares, or vice versa. It may be correct for another one."""


def wrap(keyring: Keyring, opener: Opener, *, salt: bytes, replaces: Sequence[str] = ()) -> bytes:
    """Encrypt the keyring with a passphrase or with shares, and return the wrapped key for the stores.

    ``salt`` must be `SALT_BYTES` new random bytes. ``replaces`` names the wrapped keys that this one replaces.
    """
    record: dict[str, Any] = {"version": 2, "key_id": keyring.newest, "keys": keyring.ids, "salt": _text(salt)}
    record["replaces"] = sorted(replaces)
    if isinstance(opener, Passphrase):
        opener = Passphrase(form_to_wrap(opener.text))
        record |= {"opened_by": "passphrase", "kdf": "scrypt", **_SCRYPT}
    else:
        record |= {"opened_by": "shares", "kdf": "hkdf-sha256", "split": opener.split}
    plain = keyfile.encode(keyring.activated()).encode()
    lock = Sealer(_lock(record, opener, salt))
    record["sealed"] = _text(lock.seal(plain, nonce=salt[:NONCE_BYTES], header=_authenticated(record)))
    record["vouched"] = _record_hmac(record, keyring)
    return json.dumps(record | {"digest": digest(_authenticated(record)).hex()}).encode()


def is_authentic(wrapped: bytes, keyring: Keyring) -> bool:
    """Decide whether a wrapped key was created by a holder of a master key in this keyring.

    A store's operator could write any other object.
    """
    try:
        record = _record(wrapped)
        description = str(record.get("vouched", "")).encode(errors="replace")
        return hmac.compare_digest(description, _record_hmac(record, keyring).encode())
    except (Damaged, KeyError):
        return False


def contains_master_key(wrapped: bytes, keyring: Keyring, key_id: str) -> bool:
    """Decide, without unlocking it, whether a wrapped key certainly contains the master key ``key_id``.

    It must be authenticated with that key or a newer one. An older key is not sufficient: a thief of the older key
    could create an object that only claims to contain the newest.
    """
    if not is_authentic(wrapped, keyring):
        return False
    description = describe(wrapped)
    return key_id in description.keys and keyring.ids.index(description.key_id) >= keyring.ids.index(key_id)


def accepts_opener(description: WrappedKeyInfo, opener: Opener) -> bool:
    """Decide whether ``opener`` is of the kind that a wrapped key needs: a passphrase, or shares."""
    return isinstance(opener, Shares) == (description.opened_by == "shares")


def describe(wrapped: bytes) -> WrappedKeyInfo:
    """Read the unencrypted fields of a wrapped key, such as its key ids. Raises Damaged."""
    record = _record(wrapped)
    if record["version"] == 1:
        return WrappedKeyInfo(record["key_id"], (record["key_id"],), "passphrase", first=True)
    return WrappedKeyInfo(
        record["key_id"],
        tuple(record["keys"]),
        record["opened_by"],
        record.get("split"),
        replaces=tuple(record["replaces"]),
    )


def unwrap(wrapped: bytes, opener: Opener) -> Keyring:
    """Decrypt the keyring in a wrapped key with a passphrase or with shares.

    Raises WrongOpener if these are wrong, and Damaged if the wrapped key is.
    """
    return unwrap_exactly(wrapped, opener)[0]


def unwrap_exactly(wrapped: bytes, opener: Opener) -> tuple[Keyring, Opener]:
    """Decrypt the keyring in a wrapped key, and return it with the spelling of the opener that was correct.

    That spelling can be used for other wrapped keys. Raises what `unwrap` raises.
    """
    record = _record(wrapped)
    description = describe(wrapped)
    if not accepts_opener(description, opener):
        raise UnsuitedOpener(
            f"this copy of the master key requires {description.words}", hint=f"use {description.words} instead"
        )
    if isinstance(opener, Shares) and opener.split != description.split:
        raise WrongOpener(
            f"the shares are of splitting {opener.split}, but this copy of the master key requires {description.words}",
            hint="new shares invalidate older ones: ask the holders for the newest",
        )
    salt = b64decode(record["salt"])
    sealed = b64decode(record["sealed"])
    first = record["version"] == 1
    header = description.key_id.encode() if first else _authenticated(record, without=("digest", "sealed", "vouched"))
    for each in _spelling_variants(opener):
        try:
            plain = Sealer(_lock(record, each, salt)).open(sealed, nonce=salt[:NONCE_BYTES], header=header)
        except Damaged:
            continue
        break
    else:
        raise _does_not_open(opener, first=first)
    found = Keyring(plain) if first else keyfile.decode(plain)
    if found.newest != description.key_id:
        raise Damaged("the wrapped master key does not match its key id", hint="use the copy in another store")
    return found, each


def _spelling_variants(opener: Opener) -> Sequence[Opener]:
    """Return the openers to try: each plausible spelling of a passphrase, or the shares as they are."""
    if not isinstance(opener, Passphrase):
        return [opener]
    return [Passphrase(text) for text in spellings(opener.text, opener.page)]


def _does_not_open(opener: Opener, *, first: bool) -> WrongOpener:
    """Build the error for a wrong passphrase or wrong shares, with a likely typing error as its hint.

    ``first`` means format version 1, in which damage looks like a wrong passphrase.
    """
    if isinstance(opener, Passphrase):
        what = "the passphrase does not open"
        typed = likely_typing_error(opener.page or opener.text)
    else:
        what = "the shares do not open"
        typed = ""
    advice = typed or "it may be mistyped, belong to another system, or have been replaced"
    damaged = "; if it is correct, this copy of the key is damaged: use the copy in another store" if first else ""
    return WrongOpener(f"{what} the master key", hint=f"check it: {advice}{damaged}")


def _record_hmac(record: Mapping[str, Any], keyring: Keyring) -> str:
    """Calculate a wrapped key's field ``vouched``, the HMAC of its other fields under its newest master key.

    Raises KeyError if that master key is not in the keyring.
    """
    key = keyring.subkey("wrapped key", record["key_id"])
    return hmac.digest(key, _authenticated(record, without=("digest", "vouched")), "sha256").hex()


def _lock(record: Mapping[str, Any], opener: Opener, salt: bytes) -> bytes:
    """Derive the key that encrypts a wrapped key: with scrypt from a passphrase, or with HKDF from shares."""
    if isinstance(opener, Passphrase):
        costs = _FIRST_SCRYPT if record["version"] == 1 else {name: record[name] for name in _SCRYPT}
        return Scrypt(salt=salt, length=KEY_BYTES, **costs).derive(opener.text.encode())
    info = b"wrapped master key"
    return HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=salt, info=info).derive(opener.secret)


def _authenticated(record: Mapping[str, Any], without: tuple[str, ...] = ("digest",)) -> bytes:
    """Serialise a wrapped key's fields, except those in ``without``, as the bytes that are hashed or signed."""
    return json.dumps({name: each for name, each in record.items() if name not in without}, sort_keys=True).encode()


def _record(wrapped: bytes) -> dict[str, Any]:
    """Parse and validate the JSON record of a wrapped key. Raises Damaged, and no other error.

    All fields are checked even if the digest is correct: a store operator could have written any record with its
    digest.
    """
    damaged = Damaged("the wrapped master key is damaged", hint="use the copy in another store")
    if len(wrapped) > _MAX_BYTES:
        raise damaged
    try:
        record = json.loads(wrapped)
        version = record["version"]
        salt = b64decode(record["salt"], validate=True)
        sealed = b64decode(record["sealed"], validate=True)
        whole = len(salt) == SALT_BYTES and bool(sealed) and _is_key_id(record["key_id"])
        if version != 1:
            whole = whole and record["digest"] == digest(_authenticated(record)).hex()
    except (ValueError, KeyError, TypeError, RecursionError):
        raise damaged from None
    if not whole or type(version) is not int:  # not isinstance: JSON's true would pass for 1
        raise damaged
    if version not in {1, 2}:
        raise Damaged(
            f"the wrapped master key has the unsupported format version {version}",
            hint="use a newer version of threefold",
        )
    if version != 1 and not _has_valid_fields(record):
        raise damaged
    found: dict[str, Any] = record
    return found


def _has_valid_fields(record: Mapping[str, Any]) -> bool:
    """Decide whether the fields of a wrapped key of version 2 have valid types, and our own scrypt parameters.

    Other parameters could use up all memory.
    """
    keys = record.get("keys")
    replaces = record.get("replaces")
    if not (isinstance(keys, list) and keys and all(map(_is_key_id, keys)) and keys[-1] == record["key_id"]):
        return False
    if not (isinstance(replaces, list) and all(isinstance(each, str) for each in replaces)):
        return False
    if record.get("opened_by") == "shares":
        return type(record.get("split")) is int
    as_ours = all(type(record.get(name)) is int and record[name] == cost for name, cost in _SCRYPT.items())
    return record.get("opened_by") == "passphrase" and "split" not in record and as_ours


def _is_key_id(text: object) -> bool:
    """Decide whether a value has the form of a master key's id: 16 hexadecimal digits."""
    return isinstance(text, str) and _KEY_ID.fullmatch(text) is not None


def _text(data: bytes) -> str:
    """Encode bytes as Base64 for a field of the JSON record."""
    return b64encode(data).decode()

"""Master keys, the subkeys derived from them, and authenticated encryption. Pure.

One 32-byte master key is in force at a time. A *keyring* contains it and all earlier ones, oldest first, so that older
objects stay readable without being encrypted again (DECISIONS.md#keys). HKDF-SHA256 (RFC 5869) derives a subkey for
each purpose, so a nonce has to be unique only within its purpose. AES-256-GCM (NIST SP 800-38D) detects every change of
an object (invariant 6) and hides its contents from the storage provider (invariant 8).

Every object that a keyring encrypts names its master key:

    offset  size
         0     4  magic ``3FKY``
         4     8  key id: the first bytes of the subkey for "key id"
        12     .  ciphertext, and 16 bytes of tag; the first 12 bytes are authenticated with it

So an object with an unknown key can be distinguished from a damaged one. An object without the magic was written by the
first version of the format, with the first master key. A key id reveals nothing about the key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import sha256

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from threefold.kernel.errors import BadInput, Damaged, UnknownMasterKey

KEY_BYTES = 32
NONCE_BYTES = 12
TAG_BYTES = 16
_MAGIC = b"3FKY"
_ID_BYTES = 8
_FRAME_BYTES = len(_MAGIC) + _ID_BYTES
SEAL_OVERHEAD_BYTES = _FRAME_BYTES + TAG_BYTES  # how much longer than its plaintext an object encrypted by a keyring is
TAG_DIGITS = 4  # the first digits of a key id, unique within a keyring (`new_master` ensures that)


class Sealer:
    """Encrypts and decrypts with one key. The caller must use each nonce for one plaintext only."""

    def __init__(self, key: bytes) -> None:
        self._aead = AESGCM(key)

    def seal(self, plain: bytes, *, nonce: bytes, header: bytes) -> bytes:
        """Encrypt ``plain`` with AES-256-GCM. The result is 16 bytes longer, because of the tag.

        ``header`` is associated data, which is authenticated but not encrypted.
        """
        return self._aead.encrypt(nonce, plain, header)

    def open(self, sealed: bytes | memoryview, *, nonce: bytes, header: bytes) -> bytes:
        """Verify and decrypt what `seal` has returned.

        Raises Damaged if any bit of ``sealed`` or ``header`` was changed, or the key is a different one.
        """
        try:
            return self._aead.decrypt(nonce, sealed, header)
        except (InvalidTag, ValueError):
            raise Damaged("cannot decrypt the object: it is damaged, or encrypted with another key") from None


class Hmac:
    """HMAC-SHA256 (RFC 2104) of short messages with one subkey. `hmac.digest` sets OpenSSL up anew each time."""

    def __init__(self, key: bytes) -> None:
        if len(key) != KEY_BYTES:
            raise ValueError("not a subkey")
        block = key.ljust(sha256().block_size, b"\0")
        self._inner = bytes(byte ^ 0x36 for byte in block)
        self._outer = bytes(byte ^ 0x5C for byte in block)

    def digest(self, message: bytes) -> bytes:
        """Return the HMAC-SHA256 of ``message`` under this object's key."""
        return sha256(self._outer + sha256(self._inner + message).digest()).digest()


class KeyringSealer:
    """Encrypts for one purpose with the key in force, and decrypts with any key of the keyring.

    For each key, the caller must use each nonce for one plaintext only. Thread-safe.
    """

    def __init__(self, keyring: Keyring, purpose: str) -> None:
        self._keyring = keyring
        self._purpose = purpose
        self._sealers: dict[str, Sealer] = {}

    def seal(self, plain: bytes, *, nonce: bytes, header: bytes) -> bytes:
        """Encrypt ``plain`` under the master key in force, and prefix that key's id.

        This adds `SEAL_OVERHEAD_BYTES`.
        """
        frame = _MAGIC + bytes.fromhex(self._keyring.key_id)
        return frame + self._sealer(self._keyring.key_id).seal(plain, nonce=nonce, header=header + frame)

    def open(self, sealed: bytes | memoryview, *, nonce: bytes, header: bytes) -> bytes:
        """Verify and decrypt an object with the master key that the object names.

        Raises UnknownMasterKey if that key is not in the keyring, and Damaged if any bit was changed.
        """
        frame = bytes(sealed[:_FRAME_BYTES])
        rest = sealed[_FRAME_BYTES:]
        if not frame.startswith(_MAGIC) or len(frame) < _FRAME_BYTES:
            return self._sealer(self._keyring.founding).open(sealed, nonce=nonce, header=header)
        key_id = frame[len(_MAGIC) :].hex()
        if key_id in self._keyring.ids:
            return self._sealer(key_id).open(rest, nonce=nonce, header=header + frame)
        if any(self._opens(known, rest, nonce, header) for known in self._keyring.ids):
            raise Damaged("cannot decrypt the object: its key id is damaged")
        raise UnknownMasterKey(key_id)

    def _opens(self, key_id: str, rest: bytes | memoryview, nonce: bytes, header: bytes) -> bool:
        """Try whether the known key ``key_id`` decrypts an object, to tell a damaged key id from an unknown key."""
        try:
            self._sealer(key_id).open(rest, nonce=nonce, header=header + _MAGIC + bytes.fromhex(key_id))
        except Damaged:
            return False
        return True

    def _sealer(self, key_id: str) -> Sealer:
        """Return the cipher for this purpose's subkey of the master key ``key_id``, and cache it."""
        if key_id not in self._sealers:
            self._sealers[key_id] = Sealer(self._keyring.subkey(self._purpose, key_id))
        return self._sealers[key_id]


class Keyring:
    """The master keys of one log, oldest first. ``str`` and ``repr`` never show key bytes.

    ``key_id`` names the key in force, and ``founding`` the first key. With ``prepared``, the last key is for decryption
    only: the key before it stays in force until the log switches to the last one. Raises BadInput for invalid keys.
    """

    def __init__(self, *masters: bytes, prepared: bool = False) -> None:
        for master in masters:
            if len(master) != KEY_BYTES:
                raise BadInput(
                    f"the master key has {len(master)} bytes, not {KEY_BYTES}",
                    hint="use the file that `threefold init` wrote",
                )
        self._masters = {key_id_of(master): master for master in masters}
        self.ids = tuple(self._masters)
        self.prepared = prepared
        tags = {each[:TAG_DIGITS] for each in self.ids}
        min_keys = 2 if prepared else 1  # a prepared key is not in use yet, so another one must be
        if len(tags) < len(masters) or len(masters) < min_keys:
            raise BadInput("the key file must contain one line for each key", hint=REPLACE_HINT)
        self.founding = self.ids[0]
        self.key_id = self.ids[-2] if prepared else self.ids[-1]

    def __repr__(self) -> str:
        return f"Keyring({', '.join(self.ids)})"

    @property
    def newest(self) -> str:
        """Return the id of the last master key, which is in force or prepared."""
        return self.ids[-1]

    def masters(self) -> tuple[bytes, ...]:
        """Return the secret bytes of all master keys, oldest first, for writing a key file or a wrapped key."""
        return tuple(self._masters.values())

    def followed_by(self, master: bytes) -> Keyring:
        """Return a keyring with ``master`` as a further key, which is prepared but not in force yet.

        Raises BadInput if this keyring already has a prepared key.
        """
        if self.prepared:
            raise BadInput(f"key {self.newest} is prepared already")
        return Keyring(*self.masters(), master, prepared=True)

    def activated(self) -> Keyring:
        """Return a keyring with the same keys, in which the last key is in force and no longer only prepared."""
        return Keyring(*self.masters())

    def subkey(self, purpose: str, key_id: str | None = None) -> bytes:
        """Derive the 32-byte subkey for a purpose, from the key in force or from the key with ``key_id``."""
        return _derive(self._masters[key_id or self.key_id], purpose)

    def sealer(self, purpose: str) -> KeyringSealer:
        """Return the object that encrypts and decrypts with this keyring's subkeys for one purpose."""
        return KeyringSealer(self, purpose)


REPLACE_HINT = "copy the key file from an up-to-date host, or create it from the stores: threefold keys export"


def key_id_of(master: bytes) -> str:
    """Derive the id of a master key: 16 hexadecimal digits that reveal nothing about the key."""
    return _derive(master, "key id")[:_ID_BYTES].hex()


def new_master(random: Callable[[int], bytes], others: Sequence[str] = ()) -> bytes:
    """Generate a master key whose id differs from the ids in ``others`` within the first `TAG_DIGITS` digits."""
    taken = {each[:TAG_DIGITS] for each in others} | {"0" * TAG_DIGITS}
    while True:
        master = random(KEY_BYTES)
        if key_id_of(master)[:TAG_DIGITS] not in taken:
            return master


def outdated_key_file(key_id: str, keyring: Keyring) -> BadInput:
    """Build the error for a key file that lacks the master key with which the log continues.

    ``key_id`` may be only the first digits of that key's id.
    """
    return BadInput(
        f"the log continues with master key {key_id}, which is not in this key file (its newest is {keyring.newest})",
        hint=REPLACE_HINT,
    )


def _derive(master: bytes, purpose: str) -> bytes:
    """Derive the 32-byte subkey for ``purpose`` from a master key, with HKDF-SHA256."""
    return HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=b"threefold", info=purpose.encode()).derive(master)


def digest(data: bytes) -> bytes:
    """Return the SHA-256 of ``data``, which identifies chunks, and links each entry to the previous one."""
    return sha256(data).digest()

"""Verifies a stored object of any kind (kinds.py) against its key. No I/O.

Filling, scrub and unhide verify an object before they copy it, because a damaged copy would stay (invariant 6).
"""

from __future__ import annotations

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import open_object
from threefold.storage.files import set_objects
from threefold.storage.kinds import LASTING_BEACONS, kind_of
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.documents import open_document
from threefold.storage.quorum.objects import Codec, LogObject
from threefold.storage.quorum.validation import check_log_object
from threefold.storage.vault import delete_intents, manifest, pack
from threefold.storage.vault.vault_validation import check_object


def verify_object(
    key: str, body: bytes, keyring: Keyring, codec: Codec, *, segment_bytes: int = object_keys.SEGMENT_BYTES
) -> LogObject | None:
    """Verify a stored object by decrypting it. Raises Damaged, also if it does not match its key.

    Returns the decoded object for an entry, a seal, a segment or a bundle, and None for every other kind.
    """
    kind = kind_of(key)
    if purpose := kind.sealed_for or LASTING_BEACONS.get(key):
        open_object(body, purpose, key, keyring)
    elif kind.prefix in {manifest.PREFIX, pack.PREFIX}:
        check_object(key, body, keyring)
    elif kind.prefix == object_keys.FILES:
        set_objects.check_object(key, body, keyring)
    elif kind.prefix == object_keys.DOCUMENTS:
        open_document(key, keyring, body)
    elif kind.prefix == delete_intents.PREFIX:
        delete_intents.decode(key, body, keyring)
    else:
        return check_log_object(key, body, keyring, codec, segment_bytes=segment_bytes)
    return None

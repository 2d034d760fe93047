"""Says what a machine that has nothing needs to reach each store, and to trust it.

That includes the certificate authorities that this machine trusts, but a new one would not.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import in_image
from threefold.kernel.output.words import together
from threefold.kernel.parsing import text_file
from threefold.recover.machine.needs import MachineNeed
from threefold.recover.sheet.page import SheetStore
from threefold.settings.no_credentials import UNKNOWN_BUCKET, lacks_credentials, store_argument, variables_of
from threefold.settings.sections.desk_section import DeskSection
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store, has_private_address

_OWN_FILE: Final = "own.pem"
_CHECKSUM_DIGITS: Final = 16
_ACCOUNT: Final = re.compile(r"[a-z0-9]{3,24}")

BEGIN: Final = "-----BEGIN CERTIFICATE-----"
MAX_PRINTED: Final = 4  # certificates of one file; a system's bundle would fill fifty pages
_END: Final = "-----END CERTIFICATE-----"
_CERTIFICATE: Final = re.compile(rf"{BEGIN}([A-Za-z0-9+/=\s]+){_END}")
_PEM_LINE: Final = re.compile(r".{1,64}")
# For Debian, Red Hat and SUSE: where an administrator adds authorities, and the bundle of all trusted ones.
_ADDED: Final = ("/usr/local/share/ca-certificates", "/etc/pki/ca-trust/source/anchors", "/etc/pki/trust/anchors")
_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
)


def stores_on_sheet(settings: Settings) -> list[Store]:
    """List the stores, without one that is being replaced or whose address is unknown."""
    leaving = {store.replaces for store in settings.store}
    return [each for each in settings.store if each.name not in leaving and not each.url.startswith(UNKNOWN_BUCKET)]


def disk_of(settings: Settings, store: Store) -> Path | None:
    """Return the folder of a store that `threefold up` serves, and None for any other store."""
    if store.folder is not None:
        return settings.path(store.folder)
    is_own = store.provider == f"own-{store.name}" and (store.endpoint or "").startswith("http://127.0.0.1:")
    return settings.folder / local_files.STORAGE / store.name if is_own else None


def certificate_file(store: Store) -> str:
    """Name the file with the store's certificate authority on the new machine; "" if it needs none."""
    needs_file = store.ca_file or (_relies_on_machine(store) and has_private_address(store) and own_authorities())
    return f"{store.name}.pem" if needs_file else ""


def _relies_on_machine(store: Store) -> bool:
    """Decide whether only the machine's authorities vouch for a store's endpoint."""
    return (store.endpoint or "").startswith("https:") and not store.ca_file


def argument_of(settings: Settings, store: Store, ca_file: str = "") -> str:
    """Return the value of ``--store``."""
    return str(disk_of(settings, store) or store_argument(store, ca_file=ca_file))


def certificates_of(settings: Settings, store: Store | DeskSection) -> str:
    """Read the certificates of a section's ca_file, without any private key that it also has. Raises BadInput."""
    return "".join(read_certificates(settings.path(store.ca_file))) if store.ca_file else ""


def checksum(text: str) -> str:
    """Return the beginning of what sha256sum prints for this text."""
    return sha256(text.encode()).hexdigest()[:_CHECKSUM_DIGITS]


def certificate_needs(settings: Settings) -> list[MachineNeed]:
    """List the commands that write the stores' certificate authorities. Stores with the same one share a command."""
    users: dict[str, list[Store]] = {}
    uncertain = []  # a public name does not show who has signed its certificate
    for store in stores_on_sheet(settings):
        if certificate_file(store):
            users.setdefault(_authority_of(settings, store), []).append(store)
        elif _relies_on_machine(store):
            uncertain.append(store.name)
    needs = [_certificate_need(text, stores) for text, stores in users.items()]
    if uncertain and (own := own_authorities()):
        path = f"/{_OWN_FILE}" if in_image() else _OWN_FILE
        what = (
            f"Only if step 3 rejects the certificate of {' or '.join(uncertain)}: the old machine's own certificate "
            f"authority, as {_OWN_FILE}, with `&ca_file={path}` at the end of that store's address"
        )
        if in_image():
            what += f', and `--volume "$PWD{path}:{path}"` after `run`'
        needs.append(_typed(what, own, [_OWN_FILE]))
    return needs


def _authority_of(settings: Settings, store: Store) -> str:
    """Return the certificates to print for a store, or "" if they cannot be read: a ca_file may follow `init`."""
    with suppress(ThreefoldError):
        return certificates_of(settings, store) if store.ca_file else own_authorities()
    return ""


def trusted_for(settings: Settings, store: Store) -> str:
    """Return the certificates that a new machine may need for a store, beyond the public ones. Raises BadInput."""
    return own_authorities() if _relies_on_machine(store) else certificates_of(settings, store)


def _certificate_need(text: str, stores: list[Store]) -> MachineNeed:
    files = [certificate_file(each) for each in stores]
    what = f"The certificate authority of {together([each.name for each in stores])}, as {together(files)}"
    if not 0 < text.count(BEGIN) <= MAX_PRINTED:
        originals = together(sorted({f"`{each.ca_file}`" for each in stores}))
        return MachineNeed(f"{what}. This sheet cannot show it: keep a copy of {originals} with the store's key")
    return _typed(what, text, files)


def _typed(what: str, text: str, files: list[str]) -> MachineNeed:
    """Return the command that writes certificates from paper into these files, with a check for typing errors."""
    how = f"Use a copy if you have one. Otherwise scan or type this; its output must begin with `{checksum(text)}`"
    return MachineNeed(f"{what}. {how}", f"tee {' '.join(files)} <<'EOF' | sha256sum\n{text}EOF")


def described(settings: Settings, store: Store) -> SheetStore:
    """Describe where a store is, and what opens it."""
    if disk := disk_of(settings, store):
        return SheetStore(store.name, str(disk), "a disk of the protected machine; it needs no key", has_key=False)
    notes = [login_of(settings, store)]
    if store.host_key:
        return SheetStore(store.name, store.url, f"{notes[0]}; host key {store.host_key}", has_key=True)
    if _relies_on_machine(store) and has_private_address(store) and not certificate_file(store):
        notes.append("its certificate authority, if that is your own")
    address = " at ".join(filter(None, (store.url, store.endpoint or store.region)))
    return SheetStore(store.name, address, "; ".join(notes), has_key=True)


def login_of(settings: Settings, store: Store) -> str:
    """Say which secret opens a store, with the variables that can hold it."""
    key, secret = variables_of(store.name)
    parts = [each.on_sheet for each in store.kind.credentials if each.on_sheet and each.key in store.references]
    proof = " and ".join(parts).format(key=key, secret=secret) or "an identity that the new machine can use"
    if store.kind.has_account:
        return f"the storage account {_account(settings, store)}({key}), and {proof}"
    return proof


def _account(settings: Settings, store: Store) -> str:
    """Return the account's name with a blank after it, or "". It is a part of the address, and no secret."""
    if lacks_credentials(settings, store):
        return ""
    with suppress(ThreefoldError):
        if store.access_key_id and _ACCOUNT.fullmatch(name := settings.secret(store.access_key_id)):
            return f"{name} "
    return ""


def read_certificates(file: Path) -> list[str]:
    """Read each certificate of a PEM file, without any private key that it also has. Raises BadInput."""
    bodies = _CERTIFICATE.findall(text_file.plain_blanks(text_file.read_text(file)))
    return ["\n".join([BEGIN, *_PEM_LINE.findall("".join(each.split())), _END, ""]) for each in bodies]


def own_authorities() -> str:
    """Return the certificates that SSL_CERT_FILE, SSL_CERT_DIR or the administrator has added, as PEM.

    The result is "" if there are too many to print, because they may then be public ones.
    """
    named = _readable(os.environ.get("SSL_CERT_FILE", ""), *os.environ.get("SSL_CERT_DIR", "").split(os.pathsep))
    if len(named) > MAX_PRINTED:  # the variables replace the system's bundle, so they often name an extended copy
        named -= _readable(*_BUNDLES)
    for found in (named | _readable(*_ADDED), named):
        if len(found) <= MAX_PRINTED:
            return "".join(sorted(found))
    return ""


def _readable(*places: str) -> set[str]:
    """Collect the certificates in these files and folders, as far as this user can read them."""
    found: set[str] = set()
    for place in filter(None, places):
        files = [Path(folder, name) for folder, _, names in os.walk(place) for name in names]
        for file in files or [Path(place)]:
            with suppress(OSError, ThreefoldError):
                if file.is_file():
                    found.update(read_certificates(file))
    return found

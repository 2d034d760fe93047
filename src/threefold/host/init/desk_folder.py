"""Creates the folder of an emergency desk: an empty CRM with its own PostgreSQL, keys and three stores."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from threefold.host.init.create import Ports, building, write_secret
from threefold.host.init.for_database.new_folder import HEAD, KEYS, create_stores, store_tables
from threefold.host.init.for_database.store_choice import DiskStoreChoice, RemoteStoreChoice
from threefold.host.init.unattended_choices import Unattended
from threefold.kernel import local_files
from threefold.settings.home import CRM_USER, REPLICATION_USER, SUPERUSER
from threefold.settings.sections.desk_section import KEY_FILE
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.toml_tables import Tables, to_text

SMTP_PASSWORD_FILE: Final = "crm.mail.smtp_password"  # noqa: S105 - a file's name
_SITE: Final = "desk"


@dataclass(frozen=True, slots=True)
class DeskChoices:
    """What goes into a desk's settings. ``desk`` and ``mail`` are the tables [desk] and [crm.mail]."""

    name: str
    url: str
    desk: Tables
    mail: Tables
    stores: Sequence[RemoteStoreChoice | DiskStoreChoice]
    ports: Ports
    unattended: Unattended
    smtp_password: str | None = field(repr=False)

    @property
    def needs_proxy(self) -> bool:
        """Return whether another program has to provide the TLS of the desk's address."""
        return urlsplit(self.url).scheme == "https" and "tls_certificate" not in self.desk


@contextmanager
def creating_desk(folder: Path, choices: DeskChoices, passphrase: str) -> Iterator[Settings]:
    """Create the folder and its stores' folders, or none of them. The block gets its settings. Raises BadInput."""
    generated = [KEY_FILE, *(f"{user}.password" for user in (SUPERUSER, REPLICATION_USER, CRM_USER))]
    files = {name: secrets.token_hex(20) for name in generated} | choices.unattended.secrets()
    if choices.smtp_password:
        files[SMTP_PASSWORD_FILE] = choices.smtp_password
    with ExitStack() as disks, building(folder, passphrase) as draft:
        for name, secret in files.items():
            write_secret(draft / local_files.SECRETS / name, secret)
        create_stores(draft, choices.stores, disks, folder)
        (draft / local_files.SETTINGS).write_text(f"{HEAD}\n{to_text(_tables(choices))}", encoding="utf-8")
        yield load(draft / local_files.SETTINGS)


def _tables(choices: DeskChoices) -> Tables:
    ports = choices.ports
    server = f"host=127.0.0.1 port={ports.primary}"
    host = "0.0.0.0" if "tls_certificate" in choices.desk else "127.0.0.1"  # noqa: S104 - it serves the public
    crm: dict[str, Any] = {
        "listen": f"{host}:{ports.crm}",
        "public_url": choices.url,
        "dsn": f"{server} user={CRM_USER} dbname={CRM_USER}",
        "password": local_files.secret_reference(f"{CRM_USER}.password"),
        "site": _SITE,
        "mail": choices.mail,
    }
    if choices.needs_proxy:
        crm["trust_proxy"] = True
    return {
        "system": {
            "name": choices.name,
            "dsn": f"{server} user={REPLICATION_USER} dbname=postgres",
            "password": local_files.reference(local_files.REPLICATION_PASSWORD),
            "site": _SITE,
            "data_dir": local_files.PRIMARY,
            "log_between_copies": False,
            "max_wait": choices.unattended.max_wait or "forever",
        },
        "keys": KEYS,
        "desk": choices.desk,
        "crm": crm,
        "plan": {"listen": f"127.0.0.1:{ports.plan}"},  # its service also moves the calls
        "console": {"listen": f"127.0.0.1:{ports.console}"},
        "alerts": choices.unattended.alerts_keys() | {"email_from": choices.mail["address"]},
        "store": store_tables(choices.stores, ports.stores),
    }

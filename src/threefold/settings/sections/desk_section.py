"""The section [desk]: the emergency desk, which serves the plan and the customers while the site is gone."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from threefold.kernel.errors import BadInput
from threefold.kernel.network.loopback import is_loopback
from threefold.settings.sections.alerts_section import Mailbox
from threefold.settings.sections.values import Address, Duration, Reference, Section, clean, is_address

KEY_FILE: Final = "desk.key"  # in secrets/
CA_FILE: Final = "desk.pem"  # in secrets/, after a recovery
_OF_SITE: Final = frozenset({"url", "ca_file", "database", "customers", "orders", "every"})
_OF_DESK: Final = frozenset({"administrator", "silence", "tls_certificate", "tls_key"})


def _as_origin(url: str) -> str:
    parts = urlsplit(url)
    if parts.path.strip("/") or parts.query or parts.fragment or "@" in parts.netloc:
        raise ValueError("it may have only a host and a port, such as https://desk.example.com:8443")
    if parts.scheme != "https" and not is_loopback(parts.netloc):
        raise ValueError("it must begin with https://, because the customers' data is sent there")
    return f"{parts.scheme}://{parts.netloc.lower()}"


def desk_url(typed: str) -> str:
    """Return a desk's address as the settings have it. Without a scheme, it is https. Raises BadInput."""
    url = str(clean(typed))
    try:
        return _as_origin(is_address(url if "://" in url else f"https://{url}"))
    except ValueError as error:
        raise BadInput(f"invalid address of the desk: {error}") from None


class DeskSection(Section):
    """The [emergency desk](docs/howto/emergency-desk.md).

    `threefold desk connect` writes this section at the site, and `threefold init --desk` at the desk.
    """

    key: Reference | None = Field(default=None, description="The key with which the site feeds.")
    url: Annotated[Address, AfterValidator(_as_origin)] | None = Field(
        default=None, description="At the site: the desk's address. Without it, nothing is sent."
    )
    ca_file: Path | None = Field(
        default=None, description="At the site: a PEM file of certificates to trust, in addition to the system's."
    )
    database: str | None = Field(
        default=None, description="At the site: the database of the queries. Absent: that of [crm], else of [system]."
    )
    customers: str | None = Field(
        default=None,
        description="At the site: [the query](docs/reference/desk.md) for the customers. Absent: the preset's.",
    )
    orders: str | None = Field(
        default=None, description='At the site: the query for the orders, or `""` for none. Absent: the preset\'s.'
    )
    every: Duration = Field(
        default=timedelta(hours=1), ge=timedelta(seconds=1), description="At the site: how often the desk is fed."
    )
    here: bool = Field(default=False, description="This system is the desk: its [crm] is fed by a site.")
    administrator: Mailbox | None = Field(
        default=None, description="At the desk: the address of the first administrator, whom `threefold up` invites."
    )
    silence: Duration = Field(
        default=timedelta(minutes=3),
        ge=timedelta(seconds=1),
        description="At the desk: how long the site may send no heartbeat before that is an alert.",
    )
    tls_certificate: Path | None = Field(
        default=None,
        description="At the desk: a PEM file with its certificate and the chain. A renewal needs no restart. Absent: "
        "a proxy provides TLS.",
    )
    tls_key: Path | None = Field(
        default=None, description="At the desk: a PEM file with the private key. Absent: in `tls_certificate`."
    )

    @model_validator(mode="after")
    def _has_one_role(self) -> DeskSection:
        if misplaced := self.model_fields_set & (_OF_SITE if self.here else _OF_DESK):
            raise ValueError(f"{min(misplaced)} belongs into the settings of the {'site' if self.here else 'desk'}")
        if (self.here or self.url) and self.key is None:
            raise ValueError('key is required, such as key = "file:secrets/desk.key"')
        if self.tls_key is not None and self.tls_certificate is None:
            raise ValueError("tls_key needs tls_certificate")
        return self

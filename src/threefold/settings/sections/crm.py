"""The section [crm]: the CRM that comes with Threefold."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field, model_validator

from threefold.kernel import local_files
from threefold.settings.sections.crm_mail import CrmMail
from threefold.settings.sections.values import Address, Dsn, Listen, Reference, Section


class Crm(Section):
    """The [included CRM](docs/howto/run-the-crm.md). The protection does not depend on it."""

    listen: Listen = Field(
        default="127.0.0.1:8080",
        description="The address on which the CRM listens. Other machines need a proxy with TLS in front of it.",
    )
    public_url: Address = Field(
        default="http://localhost:8080",
        description="The URL that users open. Passkeys and devices are bound to its host name, so the recovery site "
        "has to serve the same one.",
    )
    dsn: Dsn = Field(
        description="The connection string of the CRM's database, for the role that owns it. It may name several "
        "hosts: the one that takes writes is used."
    )
    password: Reference | None = Field(default=None, description="The role's password. Absent: ~/.pgpass.")
    share_database: bool = Field(
        default=False, description="Create the CRM's tables although its database has those of another application."
    )
    site: str = Field(
        default="", description="The name of the site where this CRM runs, shown in the banner of every page."
    )
    connections: int = Field(default=10, ge=2, le=200, description="The maximum number of connections to the database.")
    trust_proxy: bool = Field(
        default=False, description="Trust the proxy's X-Forwarded-For, for rate limits, and its X-Forwarded-Host."
    )
    erasures: Path = Field(
        default=Path(local_files.ERASURES),
        description="The erasure ledger, which is applied again after every recovery. Without stores, keep it on "
        "another disk than the database.",
    )
    webhooks_to_private: bool = Field(
        default=False,
        description="Allow webhooks to private addresses. Every user who may create webhooks can then send requests "
        "there.",
    )
    records_url: Address | None = Field(
        default=None,
        description="The URL of `threefold records serve`, with which administrators take back a wrong change.",
    )
    records_token: Reference | None = Field(default=None, description="The token of [records].")
    mail: CrmMail = Field(default=CrmMail(), description="E-mail to and from customers.")

    @model_validator(mode="after")
    def _url_with_token(self) -> Crm:
        if (self.records_url is None) != (self.records_token is None):
            raise ValueError("records_url and records_token are required together")
        return self

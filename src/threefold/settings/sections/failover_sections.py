"""The sections for a change of the site: [failover], [calls] and [catch_up].

[failover] says when the recovery site takes over. [calls] is the telephone system that moves calls between the two
contact centres. [catch_up] is the listener with which `threefold protect` answers `threefold catch-up`.
"""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Literal
from urllib.parse import urlsplit

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from threefold.kernel import local_files
from threefold.kernel.network.loopback import is_loopback
from threefold.settings.sections.values import Duration, Listen, Reference, Section, clean, is_address, is_reference


class FailoverSection(Section):
    """When the primary's site is given up, whether a person confirms the switch, and when commits wait."""

    policy: Literal["automatic", "confirm", "manual"] = Field(
        default="confirm",
        description="With `automatic`, the recovery site takes over by itself. With `confirm`, it waits for "
        "`threefold failover`. With `manual`, it only reports.",
    )
    stall: Duration = Field(
        default=timedelta(seconds=30),
        description="How long a primary may be unresponsive, while its host answers, before it is given up.",
    )
    process_gone: Duration = Field(
        default=timedelta(seconds=2),
        description="How long a primary's host may refuse connections before the primary is given up.",
    )
    site_gone: Duration = Field(
        default=timedelta(seconds=8),
        description="How long a site may be unreachable for every observer before it is given up.",
    )
    overdue: Duration = Field(
        default=timedelta(seconds=60),
        description="An automatic switch is abandoned when the recovery site's agent has been silent for this time, "
        "and the primary serves again.",
    )
    strict: bool = Field(
        default=True,
        description="After a switch, commits wait for two stores. With false they return at once, and a second "
        "disaster can lose the first ones.",
    )
    without_quorum: Literal["block", "spool"] = Field(
        default="block",
        description="While fewer than two stores answer, `block` lets commits wait. `spool` confirms them once they "
        "are on the protection service's disk, and a disaster in that time loses them.",
    )
    spool_dir: Path = Field(
        default=Path(local_files.SPOOL),
        description="The spool's folder. It has to be on a disk that outlives the protection service.",
    )
    spool_max_mib: int = Field(
        default=4096, ge=16, description="The maximum size of the spool, in MiB. When it is full, commits wait."
    )


def _is_url(text: str) -> str:
    if text.lower().startswith(("env:", "file:")):
        return is_reference(text)
    if urlsplit(is_address(text)).password is not None:
        raise ValueError("the URL contains a password; give it by reference instead: env:NAME or file:PATH")
    return text


def _is_destination(text: str) -> str:
    if not re.fullmatch(r"sips?:[!-~]+", text, re.IGNORECASE):
        raise ValueError("not a SIP address; write it as in the dispatcher's list, such as sip:10.0.1.20:5060")
    return text


def _as_list(value: object) -> object:
    return [value] if isinstance(value, str) else value


Url = Annotated[str, AfterValidator(_is_url), BeforeValidator(clean)]
Destination = Annotated[str, AfterValidator(_is_destination), BeforeValidator(clean)]
Destinations = Annotated[tuple[Destination, ...], BeforeValidator(_as_list)]


class CallsSection(Section):
    """For [switching calls](docs/howto/switch-calls.md) to the second contact centre. Set `kamailio` or `webhook`."""

    kamailio: Url | None = Field(
        default=None,
        description="The URL of Kamailio's JSON-RPC, such as `http://10.0.0.5:5071/RPC`. Give a URL with a password "
        "as a reference.",
    )
    token: Reference | None = Field(default=None, description="The bearer token that Kamailio requires.")
    group: int = Field(default=1, ge=0, description="The dispatcher's group (set id) that contains both centres.")
    main: Destinations = Field(
        default=(), description="The SIP address of the main centre as in the dispatcher's list, or a list of them."
    )
    second: Destinations = Field(default=(), description="The same for the second centre.")
    webhook: Url | None = Field(
        default=None,
        description="For another telephone system: the URL that receives each switch as a POST with JSON, or a "
        "reference to it.",
    )
    secret: Reference | None = Field(
        default=None, description="The key that signs the webhook's requests. Required with `webhook`."
    )
    ca_file: Path | None = Field(
        default=None, description="A PEM file of certificates to trust, in addition to the system's."
    )
    timeout: Duration = Field(
        default=timedelta(seconds=10),
        gt=timedelta(0),
        le=timedelta(minutes=5),
        description="How long to wait for each answer of the telephone system.",
    )
    automatic: bool = Field(
        default=False, description="Whether `threefold plan serve` moves the calls when the primary site has failed."
    )

    @property
    def configured(self) -> bool:
        return self.kamailio is not None or self.webhook is not None

    @model_validator(mode="after")
    def _one_complete_connector(self) -> CallsSection:
        if self.kamailio and self.webhook:
            raise ValueError("set either kamailio or webhook, not both")
        if not self.configured and (self.automatic or self.main or self.second or self.token or self.secret):
            raise ValueError("kamailio or webhook is required: the URL of the telephone system")
        if self.kamailio and not (self.main and self.second):
            raise ValueError("kamailio requires main and second: the SIP addresses of the two centres")
        if both := {each.lower() for each in self.main} & {each.lower() for each in self.second}:
            raise ValueError(f"{min(both)} is in both main and second")
        if self.kamailio and self.secret:
            raise ValueError("secret signs a webhook; for kamailio, set token")
        if self.webhook and not self.secret:
            raise ValueError("webhook requires secret, so that the receiver can verify who moves the calls")
        return self


class CatchUpSection(Section):
    """With a token, `threefold protect` answers `threefold catch-up --server` for replicas that have no keys.

    If the listener cannot start, the error is logged and the protection continues.
    """

    token: Reference | None = Field(
        default=None, description="The secret that the replicas send; at least 16 characters. Absent: no listener."
    )
    listen: Listen = Field(
        default="127.0.0.1:8096",
        description="The listener's address. Any but a loopback address needs `tls_certificate` or `allow_http`.",
    )
    tls_certificate: Path | None = Field(
        default=None, description="A PEM file with the server's certificate and its chain. Absent: plain HTTP."
    )
    tls_key: Path | None = Field(
        default=None, description="A PEM file with the certificate's private key. Absent: in `tls_certificate`."
    )
    allow_http: bool = Field(
        default=False, description="Allow plain HTTP from other machines. The token and the WAL are then unencrypted."
    )

    @model_validator(mode="after")
    def _protected(self) -> CatchUpSection:
        if self.token is None and self.model_fields_set - {"token"}:
            raise ValueError('token is required, such as token = "file:catch-up.token"')
        if self.tls_key is not None and self.tls_certificate is None:
            raise ValueError("tls_key needs tls_certificate")
        if not (is_loopback(self.listen) or self.tls_certificate or self.allow_http):
            raise ValueError(f"listening on {self.listen} needs tls_certificate, or allow_http = true")
        return self

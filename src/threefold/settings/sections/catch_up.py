"""The section [catch_up]: the listener with which `threefold protect` answers `threefold catch-up`."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field, model_validator

from threefold.kernel.network.loopback import is_loopback
from threefold.settings.sections.values import Listen, Reference, Section


class CatchUp(Section):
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
    def _protected(self) -> CatchUp:
        if self.token is None and self.model_fields_set - {"token"}:
            raise ValueError('token is required, such as token = "file:catch-up.token"')
        if self.tls_key is not None and self.tls_certificate is None:
            raise ValueError("tls_key needs tls_certificate")
        if not (is_loopback(self.listen) or self.tls_certificate or self.allow_http):
            raise ValueError(f"listening on {self.listen} needs tls_certificate, or allow_http = true")
        return self

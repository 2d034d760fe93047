"""The sections [crm.mail.oauth] and [alerts.oauth]: how a login at a mail server gets its access token."""

from __future__ import annotations

from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from threefold.kernel.network.loopback import is_loopback
from threefold.settings.sections.values import Address, Label, Reference, Section


def _is_token_url(url: str) -> str:
    parts = urlsplit(url)
    if "@" in parts.netloc:
        raise ValueError("the URL contains a login; use client_id and client_secret instead")
    if parts.scheme != "https" and not is_loopback(parts.netloc):
        raise ValueError("secrets would be sent in plain text; write an https URL")
    return url


class OAuth(Section):
    """[OAuth 2](docs/howto/connect-a-mail-provider.md) for each user of the enclosing section without a password."""

    token_url: Annotated[Address, AfterValidator(_is_token_url)] = Field(
        description="The provider's token endpoint: HTTPS, except on this machine. `HTTPS_PROXY` applies."
    )
    client_id: Label | None = Field(default=None, description="The application's ID at the provider.")
    client_secret: Reference | None = Field(default=None, description="The application's secret.")
    refresh_token: Reference | None = Field(
        default=None,
        description="A user's grant. If the provider rotates it, the new one is kept only until a restart. Absent: "
        "the application logs in as itself.",
    )
    service_account_key: Reference | None = Field(
        default=None, description="The JSON key of a Google service account, instead of a client."
    )
    scope: Label | None = Field(
        default=None,
        description="The scope to ask for. Without it, client credentials ask for Microsoft's, a service account for "
        "Google's, and a refresh token keeps the granted one.",
    )

    @model_validator(mode="after")
    def _one_grant(self) -> OAuth:
        secret = self.client_secret or self.refresh_token
        if self.service_account_key and (self.client_id or secret):
            raise ValueError("service_account_key replaces client_id, client_secret and refresh_token; remove them")
        if not self.service_account_key and not (self.client_id and secret):
            raise ValueError("client_id with client_secret or refresh_token is required, or service_account_key")
        return self


def check_logins(oauth: OAuth | None, *logins: tuple[str, str | None, str | None]) -> None:
    """Check that each mail login has a password or OAuth, and that a section oauth is used by a login.

    Each of ``logins`` is the key that asks for a login, its value, and the password. Raises ValueError.
    """
    for key, value, password in logins:
        if (password and value is None) or (value is not None and not password and oauth is None):
            raise ValueError(
                f"{key} and {key.partition('_')[0]}_password are required together; a section oauth replaces the "
                "password"
            )
    if oauth and not any(value and not password for _, value, password in logins):
        keys = " or ".join(key for key, _, _ in logins)
        raise ValueError(f"no login uses the section oauth; set {keys}, and remove its password")

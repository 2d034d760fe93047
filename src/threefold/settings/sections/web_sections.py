"""The sections [plan] and [console]: where their servers listen, and how their pages are reached."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

from pydantic import Field, ValidationError, ValidatorFunctionWrapHandler, WrapValidator, model_validator

from threefold.kernel.network.loopback import is_loopback
from threefold.settings.sections.crm_sections import CrmSection
from threefold.settings.sections.values import Address, Listen, Section


class WebServer(Section):
    """A server whose pages open with a secret link."""

    listen: Listen
    public_url: Address | None = Field(
        default=None, description="The URL that browsers open, without a path. Absent: `listen`."
    )
    tls_certificate: Path | None = Field(
        default=None, description="A PEM file with the server's certificate and its chain. Absent: plain HTTP."
    )
    tls_key: Path | None = Field(
        default=None, description="A PEM file with the certificate's private key. Absent: in `tls_certificate`."
    )
    behind_proxy: bool = Field(
        default=False,
        description="A proxy provides TLS at `public_url`, so `listen` may be any address that only the proxy reaches.",
    )

    @model_validator(mode="after")
    def _secret_is_encrypted(self) -> WebServer:
        url = urlsplit(self.public_url or "")
        if self.tls_key is not None and self.tls_certificate is None:
            raise ValueError("tls_key needs tls_certificate")
        if url.path.strip("/") or url.query or url.fragment or "@" in url.netloc:
            raise ValueError("public_url may have only a host and a port, such as https://dr.example.com:8443")
        if self.behind_proxy and url.scheme != "https":
            raise ValueError("behind_proxy needs a public_url that begins with https://")
        if url.scheme == "http" and (self.tls_certificate or url.hostname not in {"localhost", "127.0.0.1", "::1"}):
            raise ValueError("public_url must begin with https://, because the link contains a secret")
        return self

    def url(self, listen: str | None = None) -> str:
        """The URL of the pages, without the secret. ``listen``: another address than the configured one."""
        scheme = "https" if self.tls_certificate else "http"
        return self.public_url.rstrip("/") if self.public_url else f"{scheme}://{listen or self.listen}"


class PlanSection(WebServer):
    """For `threefold plan serve`, which shows the disaster plan and the incidents at the second site.

    With this section, `threefold up` runs it.
    """

    listen: Listen = Field(
        default="127.0.0.1:8095",
        description="The address on which `threefold plan serve` listens. Any but a loopback address needs "
        "`tls_certificate`, or `behind_proxy`.",
    )

    def url_for_users_of(self, crm: CrmSection) -> str:
        """Return the URL of the pages, or "" if the CRM's users cannot reach that address."""
        url = urlsplit(self.url())
        if url.hostname in {None, "0.0.0.0", "::"}:  # noqa: S104 - compared, not bound
            return ""
        # A CRM in a container can have a loopback URL too. There, only `public_url` shows a published port.
        same_network = is_loopback(crm.listen) or self.public_url is not None
        users_are_local = is_loopback(urlsplit(crm.public_url).netloc) and same_network
        return self.url() if users_are_local or not is_loopback(url.netloc) else ""


def none_if_invalid(value: object, validate: ValidatorFunctionWrapHandler) -> object:
    try:
        return validate(value)
    except ValidationError:
        return None


# The CRM only links to the plan's page, so a fault in [plan] must not stop it. `plan serve` reports that fault.
PlanIfValid = Annotated[PlanSection | None, WrapValidator(none_if_invalid)]


class ConsoleSection(WebServer):
    """For [`threefold console`](docs/howto/use-the-console.md).

    With `--all`, variables such as `THREEFOLD_CONSOLE__LISTEN` set these keys.
    """

    listen: Listen = Field(
        default="127.0.0.1:8085",
        description="The address on which the console listens. Any but a loopback address needs `public_url`, and "
        "`tls_certificate` or `behind_proxy`.",
    )
    folder: Path | None = Field(
        default=None,
        description="The folder for the links, the jobs and the copies. Absent: `console`; for settings below /etc, a "
        "folder in /var/lib/threefold.",
    )

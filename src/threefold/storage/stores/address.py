"""The settings of a store, and its location in a normalized form.

The normalized form detects two stores that would share objects, although their addresses are written differently.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path, PurePosixPath
from urllib.parse import SplitResult, unquote, urlsplit

from threefold.kernel.errors import BadInput
from threefold.kernel.store_kinds import BUCKET_SCHEMES, StoreKind, kind_of, url_forms
from threefold.storage.stores.environment import uses_proxy

PORTS = {"https": 443, "http": 80}
_URL_HINT = f"the url of a store has the form {url_forms()}"
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,221}")
_PREFIX = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._=-]*(/[A-Za-z0-9_][A-Za-z0-9._=-]*)*")


@dataclass(frozen=True, slots=True)
class StoreConfig:
    """One ``[[store]]`` of the settings, with references to secrets already resolved.

    ``secret_access_key`` is the secret that opens the store, whichever key of the settings refers to it.
    """

    name: str  # S1, S2, S3
    url: str
    endpoint: str | None = None
    access_key_id: str | None = None
    secret_access_key: str | None = field(default=None, repr=False)
    region: str = ""
    ca_file: Path | None = None  # certificates (PEM) trusted in addition to the system's own
    provider: str = ""  # only a label for the failure domain
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)  # sent with every request; may hold secrets
    allow_http: bool = False  # allow plain HTTP to other machines; to this machine it is always allowed
    log_timeout: float = 5.0  # seconds that a small request may be without progress (time_limits.py)
    lock_mode: str = "COMPLIANCE"  # mode of new retention locks: COMPLIANCE or GOVERNANCE
    bulk_timeout: float = 60.0  # seconds that a pack or a segment may be without progress, while the store answers
    retries: int = 0  # by the client library; only for a bucket that is never written to (remote.py)
    as_of: datetime | None = None  # open the store read-only, as it was at this time (past.py)
    # Only for SFTP, where ``secret_access_key`` is the text of a private key, or else a password.
    key_passphrase: str | None = field(default=None, repr=False)
    host_key: str = ""  # by which the server is recognised, such as "ssh-ed25519 SHA256:..."

    @property
    def kind(self) -> StoreKind:
        return kind_of(self.url)


@dataclass(frozen=True, slots=True)
class StoreLocation:
    """Where a store keeps its objects, in normalized form."""

    scheme: str
    host: str  # with port; without an endpoint in the settings, the scheme stands for the provider
    bucket: str  # on a server the user, because each user may see other folders under one path
    prefix: str


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """The url of a folder on a server. ``folder`` is absolute, or relative to the user's home, which itself is "."."""

    user: str
    host: str
    port: int
    folder: str


def location_of(config: StoreConfig) -> StoreLocation:
    """Validate the url and the endpoint of a store, and return its location in normalized form.

    Raises BadInput if either is invalid. The message does not repeat the url, which may contain a password.
    """
    url = split(config, "url", config.url)
    if not config.kind.is_bucket:
        return _server_location(config)
    if url.scheme not in BUCKET_SCHEMES:
        raise BadInput(f"the url of store {config.name} has an unknown scheme", hint=_URL_HINT)
    if url.query or url.fragment or "@" in url.netloc or ":" in url.netloc:
        raise BadInput(
            f"the url of store {config.name} contains more than a bucket and a prefix",
            hint="credentials belong in access_key_id and secret_access_key, the address in endpoint",
        )
    prefix = url.path.strip("/")
    if not _BUCKET.fullmatch(url.netloc) or (prefix and not _PREFIX.fullmatch(prefix)):
        raise BadInput(f"the url of store {config.name} has an invalid bucket or prefix", hint=_URL_HINT)
    return StoreLocation(url.scheme, _host(config, url.scheme), url.netloc, prefix)


def server_address(name: str, url: str) -> ServerAddress:
    """Parse the url of a folder on a server. Raises BadInput without repeating the url, which may have a password."""
    kind = kind_of(url)
    start = f"{kind.scheme}://user@host"
    hint = f"it has the form {start}/path, {start}:2222/path or {start}/~/below/home"
    try:
        parts = urlsplit(url.strip())
        port = kind.port if parts.port is None else parts.port
    except ValueError:
        raise BadInput(f"the url of store {name} has an invalid host or port", hint=hint) from None
    if parts.password is not None:
        raise BadInput(f"the url of store {name} contains a password", hint="remove it: a url is shown and stored")
    if not (parts.username and parts.hostname and port):
        raise BadInput(f"the url of store {name} needs a user and a host", hint=hint)
    path = unquote(parts.path)
    names = [each for each in path.split("/") if each not in {"", "."}]
    if parts.query or parts.fragment or ".." in names or not path.isprintable():
        raise BadInput(f"the url of store {name} has an invalid path", hint=hint)
    is_below_home = names[:1] == ["~"]
    folder = "/".join(names[1:]) if is_below_home else "/" + "/".join(names)
    return ServerAddress(unquote(parts.username), parts.hostname, port, folder or ".")


def _server_location(config: StoreConfig) -> StoreLocation:
    """Return the location of a folder on a server. The prefix of one below the user's home begins with "~"."""
    address = server_address(config.name, config.url)
    host = "loopback" if is_loopback(address.host) else address.host.rstrip(".")
    prefix = str(PurePosixPath("~", address.folder)).strip("/")
    return StoreLocation(config.kind.scheme, f"{host}:{address.port}", address.user, prefix)


def shares_objects(a: StoreConfig, b: StoreConfig) -> bool:
    """Return whether two stores would hold the same objects, and so would not be independent copies.

    That is so if they use the same bucket, and one prefix is equal to the other or inside it. For example, the prefix
    ``crm`` shares objects with ``crm/old``, but not with ``crm2``.
    """
    one, other = location_of(a), location_of(b)
    if (one.scheme, one.host, one.bucket) != (other.scheme, other.host, other.bucket):
        return False
    short, long = sorted((f"{one.prefix}/".lstrip("/"), f"{other.prefix}/".lstrip("/")), key=len)
    return long.startswith(short)


def region_of(config: StoreConfig) -> str:
    """Return the region with which S3 requests are signed: the configured one, or us-east-1."""
    return config.region or "us-east-1"  # the region that servers other than AWS expect in signatures


def endpoint_of(config: StoreConfig) -> str:
    """Return the address of a bucket's server: the configured endpoint, or that of its provider."""
    usual_host = config.kind.usual_host.format(region=region_of(config), account=config.access_key_id)
    return config.endpoint or f"https://{usual_host}"


def asks_through_proxy(config: StoreConfig) -> bool:
    """Return whether requests to the store may go through the proxy that the environment names.

    A loopback address is never reached through a proxy, because the proxy would connect to its own machine.
    """
    if config.endpoint is None and not config.kind.speaks_s3:
        return True  # the client library decides for each address of the provider
    url = split(config, "endpoint", endpoint_of(config))
    return not is_loopback(url.hostname or "") and uses_proxy(url.scheme, url.netloc)


def may_speak_http(config: StoreConfig) -> bool:
    """Return whether the clients may use unencrypted HTTP for this store.

    They may with ``allow_http``, or if the endpoint is an ``http://`` address of this machine. Raises BadInput for an
    ``http://`` address of another machine without ``allow_http``.
    """
    if config.endpoint is None or config.allow_http:
        return config.allow_http
    url = split(config, "endpoint", config.endpoint)
    if url.scheme == "http" and not is_loopback(url.hostname or ""):
        raise BadInput(
            f"the endpoint of store {config.name} uses unencrypted HTTP",
            hint="use https:// (ca_file names the certificate of a private authority), or set allow_http = true",
        )
    return url.scheme == "http"


def _host(config: StoreConfig, scheme: str) -> str:
    """Return a normalized name of the server that holds the bucket, so that two spellings compare as equal.

    For example, ``localhost:9101`` and ``127.0.0.1:9101`` both become ``loopback:9101``. For Azure, the name includes
    the storage account. Raises BadInput for an invalid endpoint.
    """
    account = f"{config.access_key_id}." if config.kind.has_account else ""
    if config.endpoint is None:
        return f"{account}{scheme}"
    url = split(config, "endpoint", config.endpoint)
    try:
        port = url.port or PORTS[url.scheme]
    except (KeyError, ValueError):
        port = 0
    host = (url.hostname or "").rstrip(".")
    if not port or not host or url.query or url.fragment or "@" in url.netloc:
        raise BadInput(
            f"the endpoint of store {config.name} is not a valid address",
            hint='it has the form "https://s1.example:9101"',
        )
    if config.kind.speaks_s3 and re.search(r"\.amazonaws\.com(\.cn)?$", host):
        return scheme  # bucket names are unique across all AWS regions
    return f"{account}{'loopback' if is_loopback(host) else host}:{port}"


def split(config: StoreConfig, what: str, text: str) -> SplitResult:
    """Split the URL ``text`` into its parts, or raise BadInput that names the store and the setting ``what``."""
    try:
        return urlsplit(text.strip())
    except ValueError:
        raise BadInput(f"the {what} of store {config.name} is not a valid URL", hint=_URL_HINT) from None


def is_loopback(host: str) -> bool:
    """Return whether the host name or IP address means this machine. Names are not resolved."""
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False

"""The settings of a store, and its location in a normalized form.

The normalized form detects two stores that would share objects, although their addresses are written differently.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from threefold.kernel.errors import BadInput
from threefold.storage.stores.environment import uses_proxy

PORTS = {"https": 443, "http": 80}
_URL_HINT = "the url of a store has the form s3://bucket/prefix, gs://bucket/prefix or az://container/prefix"
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,221}")
_PREFIX = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._=-]*(/[A-Za-z0-9_][A-Za-z0-9._=-]*)*")


@dataclass(frozen=True, slots=True)
class StoreConfig:
    """One ``[[store]]`` of the settings, with references to secrets already resolved."""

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
    log_timeout: float = 5.0  # seconds for a small request; the log waits no longer than this for a store
    lock_mode: str = "COMPLIANCE"  # mode of new retention locks: COMPLIANCE or GOVERNANCE
    bulk_timeout: float = 60.0  # seconds for a pack or a segment (16 MiB at 2.3 Mbit/s)
    retries: int = 0  # by the client library; only for a bucket that is never written to (remote.py)


@dataclass(frozen=True, slots=True)
class StoreLocation:
    """Where a store keeps its objects, in normalized form."""

    scheme: str
    host: str  # with port; without an endpoint in the settings, the scheme stands for the provider
    bucket: str
    prefix: str


def location_of(config: StoreConfig) -> StoreLocation:
    """Raises BadInput. Its message does not repeat the url, which may contain a password."""
    url = split(config, "url", config.url)
    if url.scheme not in {"s3", "gs", "az"}:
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


def shares_objects(a: StoreConfig, b: StoreConfig) -> bool:
    """Whether two stores would share objects: the same bucket, and one prefix equal to or inside the other."""
    one, other = location_of(a), location_of(b)
    if (one.scheme, one.host, one.bucket) != (other.scheme, other.host, other.bucket):
        return False
    short, long = sorted((f"{one.prefix}/".lstrip("/"), f"{other.prefix}/".lstrip("/")), key=len)
    return long.startswith(short)


def region_of(config: StoreConfig) -> str:
    return config.region or "us-east-1"  # the region that servers other than AWS expect in signatures


def endpoint_of(config: StoreConfig) -> str:
    return config.endpoint or f"https://s3.{region_of(config)}.amazonaws.com"


def asks_through_proxy(config: StoreConfig) -> bool:
    """Whether requests go through a proxy. Never for loopback addresses: the proxy would connect to its own machine."""
    if config.endpoint is None and not config.url.startswith("s3:"):
        return True  # the client library decides for each address of the provider
    url = split(config, "endpoint", endpoint_of(config))
    return not is_loopback(url.hostname or "") and uses_proxy(url.scheme, url.netloc)


def may_speak_http(config: StoreConfig) -> bool:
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
    account = f"{config.access_key_id}." if scheme == "az" else ""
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
    if scheme == "s3" and re.search(r"\.amazonaws\.com(\.cn)?$", host):
        return scheme  # bucket names are unique across all AWS regions
    return f"{account}{'loopback' if is_loopback(host) else host}:{port}"


def split(config: StoreConfig, what: str, text: str) -> SplitResult:
    try:
        return urlsplit(text.strip())
    except ValueError:
        raise BadInput(f"the {what} of store {config.name} is not a valid URL", hint=_URL_HINT) from None


def is_loopback(host: str) -> bool:
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False

"""Measures what forecast.py judges. It opens new connections, because those that exist hide a login that would fail."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from psycopg.conninfo import conninfo_to_dict

from threefold.health.checks import forecast, replica_order
from threefold.health.checks.forecast import Forecast, PrimaryOutlook, Slot
from threefold.kernel.errors import ThreefoldError
from threefold.postgres.hosts import primary_dsn
from threefold.postgres.login_refusal import RefusalKind, is_refusal, refusal_of
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.server.wal_room import read_free_bytes
from threefold.postgres.sql import read_only_session
from threefold.protect.primary.active_site import PrimaryAddress

_SESSION: Final = "forecast of threefold"  # a WAL sender whose name begins with ours would wake an idle leader
_SSL_REQUEST: Final = bytes.fromhex("0000000804d2162f")  # PostgreSQL documentation, "Message Formats"
_OUTLOOK: Final = """
SELECT current_user AS role, pg_size_bytes(current_setting('max_wal_size'))::float8 AS max_wal_bytes,
       (SELECT extract(epoch FROM rolvaliduntil - now())::float8 FROM pg_roles
         WHERE rolname = current_user AND isfinite(rolvaliduntil)) AS expires_s,
       (SELECT (wal_bytes / greatest(extract(epoch FROM now() - stats_reset), 60))::float8 FROM pg_stat_wal) AS rate,
       (SELECT coalesce(json_agg(json_build_array(slot_name, active, (pg_current_wal_lsn() - restart_lsn)::float8,
                                                  safe_wal_size)), '[]')
          FROM pg_replication_slots WHERE restart_lsn IS NOT NULL AND NOT pg_is_in_recovery()) AS slots
"""


async def read_forecast(
    primary: PrimaryAddress,
    certificates: Mapping[str, str | Path],
    now: datetime,
    timeout_s: float,
    *,
    leader_is_elsewhere: bool | None = None,
) -> Forecast:
    """Measure what will stop the protection later: the role's login, slots, certificates and sort orders.

    ``certificates`` maps an owner's name to an https URL or a PEM file. A subject that does not answer in time is left
    out of the result. ``leader_is_elsewhere`` says whether the DRaaS server runs on another host than this process, and
    is None in the DRaaS server.
    """
    places = {**certificates, **_of_connection(primary.dsn)}
    reading_ends = asyncio.gather(*(_end_of(place, primary, timeout_s) for place in places.values()))
    reading_nodes = replica_order.of_nodes(primary.dsn, _SESSION, timeout_s)
    reading_primary = _of_primary(primary, timeout_s, leader_is_elsewhere)
    of_primary, of_nodes, ends = await asyncio.gather(reading_primary, reading_nodes, reading_ends)
    known = {whose: end for whose, end in zip(places, ends, strict=True) if end is not None}
    return {
        **of_primary,
        **of_nodes,
        **{forecast.CERTIFICATE + whose: forecast.of_certificate(whose, end, now) for whose, end in known.items()},
    }


async def read_primary_outlook(dsn: str, timeout_s: float) -> PrimaryOutlook:
    """Read from the primary when our role's password expires, and how much WAL its slots keep and can keep.

    Raises BadInput if the login is rejected, and Unavailable if the primary does not answer.
    """
    async with read_only_session(dsn, application_name=_SESSION, timeout_s=timeout_s) as link:
        (row,) = await link.rows(_OUTLOOK)
        free = await read_free_bytes(link)
    slots = [Slot(*each) for each in row["slots"]]
    return PrimaryOutlook(
        role=row["role"],
        expires_s=row["expires_s"],
        slots=slots,
        max_wal_bytes=row["max_wal_bytes"],
        wal_per_second=row["rate"] or 0.0,
        free=free,
    )


async def _of_primary(primary: PrimaryAddress, timeout_s: float, leader_is_elsewhere: bool | None) -> Forecast:
    """Return the forecast for our role and the slots, after trying both an SQL and a replication login."""

    async def log_in_for_replication() -> None:
        """Open and close a replication connection, to see whether that login is accepted."""
        link = await ReplicationLink.connect(primary.dsn, application_name=_SESSION, connect_timeout_s=timeout_s)
        await link.close()

    outlook, login = await asyncio.gather(
        read_primary_outlook(primary.dsn, timeout_s), log_in_for_replication(), return_exceptions=True
    )
    found = dict(forecast.of_primary(outlook, primary.slot)) if isinstance(outlook, PrimaryOutlook) else {}
    for error in (each for each in (login, outlook) if isinstance(each, BaseException)):
        if not isinstance(error, ThreefoldError):
            raise error
        if not is_refusal(error):
            continue
        if leader_is_elsewhere is not None and _concerns_only_observer(error, elsewhere=leader_is_elsewhere):
            return {subject: reason for subject, reason in found.items() if subject != forecast.ROLE}
        return {**found, forecast.ROLE: forecast.of_rejected_login(error.message, error.hint)}
    return found


def _concerns_only_observer(error: ThreefoldError, *, elsewhere: bool) -> bool:
    """Decide whether a refused login says nothing about the login of the DRaaS server.

    That is the case if this process has no password, or if pg_hba.conf does not admit it and it runs ``elsewhere``, on
    another host than the DRaaS server.
    """
    refusal = refusal_of(error)
    kind = refusal.kind if refusal else None
    return kind is RefusalKind.NO_PASSWORD or (elsewhere and kind is RefusalKind.NO_HBA_LINE)


def _of_connection(dsn: str) -> dict[str, str | Path]:
    """Return the certificates that a connection with ``dsn`` depends on, by their owner's name.

    A value is a file, or "" for the certificate that the primary presents. libpq checks that one only if asked to.
    """
    given = conninfo_to_dict(dsn)
    files = {"sslcert": "Threefold's role", "sslrootcert": "the primary's authority"}
    found: dict[str, str | Path] = {whose: Path(str(given[key])) for key, whose in files.items() if given.get(key)}
    verifies = str(given.get("sslmode")).startswith("verify") or "sslrootcert" in given
    return found | ({"the primary": ""} if verifies else {})


async def _end_of(place: str | Path, primary: PrimaryAddress, timeout_s: float) -> datetime | None:
    """Return when the certificate at ``place`` expires, or None if it cannot be read.

    ``place`` is a PEM file, an https URL, or "" for the primary. Of a file with several certificates, the last end
    counts, without those of their issuers.
    """
    from cryptography import x509  # noqa: PLC0415 - a slow import, which most systems do not need

    with suppress(OSError, ValueError, ThreefoldError, asyncio.IncompleteReadError):
        if isinstance(place, Path):
            chain = x509.load_pem_x509_certificates(await asyncio.to_thread(place.read_bytes))
            leaves = [each for each in chain if all(each.subject != other.issuer or each is other for other in chain)]
            return max(each.not_valid_after_utc for each in leaves or chain)
        async with asyncio.timeout(timeout_s):
            return x509.load_der_x509_certificate(await _presented(place, primary)).not_valid_after_utc
    return None


async def _presented(url: str, primary: PrimaryAddress) -> bytes:
    """Fetch the TLS certificate that the server at ``url`` presents, or the primary if ``url`` is empty.

    The certificate is not verified, because nothing but the handshake is sent.
    """
    if url:
        host = urlsplit(url).hostname or ""
        port = urlsplit(url).port or 443
    else:
        server = conninfo_to_dict(await primary_dsn(primary.dsn))
        host = str(server.get("host") or server.get("hostaddr") or "")
        port = int(str(server.get("port") or 5432))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(host, port)
    try:
        if not url:
            writer.write(_SSL_REQUEST)
            if await reader.readexactly(1) != b"S":
                raise ValueError("the server has no TLS")
        await writer.start_tls(context, server_hostname=host)
        certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        return certificate
    finally:
        writer.transport.abort()

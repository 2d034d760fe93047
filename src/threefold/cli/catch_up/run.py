"""`threefold catch-up`: Patroni's pre_promote command.

A promotion waits for this process. So with --server it imports neither the settings nor the clients of the stores.
"""

from __future__ import annotations

import asyncio
import gc
import os
import re
import socket
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Final
from urllib.parse import urlsplit

import psutil
import psycopg
from psycopg.conninfo import conninfo_to_dict

from threefold.cli.catch_up.options import CatchUpOptions, IfUnavailable
from threefold.features.patroni import catch_up as run
from threefold.features.patroni.local_replica import open_replica
from threefold.features.patroni.log_source import LogSource
from threefold.features.patroni.server_source import ServerSource
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.network.event_loop import EventLoop
from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.network.tls import client_context
from threefold.kernel.output.words import size
from threefold.kernel.parsing import text_file
from threefold.kernel.parsing.durations import duration

_TOKEN_VARIABLE: Final = "THREEFOLD_CATCH_UP_TOKEN"  # noqa: S105 - a name
_UNUSED_SECTIONS: Final = ("alerts", "calls", "catch_up", "cost", "drill", "plan", "records", "retention")
_Source = AbstractAsyncContextManager[LogSource]


def catch_up(given: CatchUpOptions) -> None:
    timeout_s, logins = _timeout_s(given.timeout), [_login(given.dsn or "")]
    if given.server:
        source: _Source = nullcontext(_servers(given, given.server, timeout_s))
    else:
        source, roles = _stores(given)
        logins += [] if given.dsn else roles
    with asyncio.Runner(loop_factory=EventLoop) as runner:
        result = runner.run(_catch_up(given, source, logins, timeout_s))
    for warning in () if given.as_json else result.warnings:
        given.output.warn(warning)
    facts = {name: getattr(result, name) for name in ("outcome", "end", "replayed", "written_bytes", "warnings")}
    given.output.result(facts, _sentence(result))
    gc.freeze()  # shortens the exit


async def _catch_up(given: CatchUpOptions, opened: _Source, logins: list[str], timeout_s: float) -> run.CatchUpResult:
    try:
        async with open_replica(given.data_dir, logins) as replica, opened as source:
            if not (given.force or _started_by_patroni()):
                await replica.check_without_primary()
            return await run.catch_up(replica, source, SystemClock(), name=socket.gethostname(), timeout_s=timeout_s)
    except Unavailable as error:
        message = f"the replica may lack confirmed commits: {error.message}"
        if given.if_unavailable is IfUnavailable.PROMOTE:
            return run.CatchUpResult("unavailable", warnings=(message,))
        hint = (
            "`threefold status` shows the stores and protection services; to promote anyway, add "
            "--if-unavailable promote"
        )
        raise Unavailable(message, hint=hint) from None


def _started_by_patroni() -> bool:
    """Decide whether Patroni has started this process, directly or through a script.

    Patroni's program is the first argument of its process, or follows Python and its options.
    """
    for parent in psutil.Process().parents():
        with suppress(psutil.Error):
            words = [word for word in parent.cmdline() if not word.startswith("-")]
            if any(re.fullmatch(r"(.*/)?patroni(\.py)?", word) for word in words[:2]):
                return True
    return False


def _sentence(result: run.CatchUpResult) -> str:
    if result.outcome != "caught_up":
        return "The replica may be promoted without a catch-up."
    added = f"\n{size(result.written_bytes)} of WAL came from the log." if result.written_bytes else ""
    return f"The old primary is fenced. The replica has the log up to {result.end}.{added}"


def _stores(given: CatchUpOptions) -> tuple[_Source, list[str]]:
    """The stores of the settings, and the logins with their role."""
    if given.token_file or given.ca_file or given.allow_http:
        raise BadInput("--token-file, --ca-file and --allow-http need --server", hint="add --server URL")
    gc.disable()
    from threefold.cli.shared.common import settings  # noqa: PLC0415
    from threefold.features.patroni.store_source import local_logins, open_store_source  # noqa: PLC0415
    from threefold.kernel.process import log_format  # noqa: PLC0415 - see the module's docstring

    gc.freeze()
    gc.enable()
    log_format.configure(quiet=True)
    found = settings(given.config, given.output, _UNUSED_SECTIONS)
    return open_store_source(found), local_logins(found)


def _servers(given: CatchUpOptions, urls: list[str], timeout_s: float) -> ServerSource:
    for url in urls:
        _check_url(url, allow_http=given.allow_http)
    secure = any(urlsplit(url).scheme == "https" for url in urls)
    tls = client_context(given.ca_file, "--ca-file") if secure else None
    return ServerSource(list(dict.fromkeys(urls)), _token(given), tls, timeout_s)


def _check_url(url: str, *, allow_http: bool) -> None:
    try:
        parts = urlsplit(url)
        valid = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError:
        valid = False
    if not valid or "@" in parts.netloc or parts.query or parts.fragment:
        raise BadInput("invalid --server: it must be a URL without a login", hint="for example https://dr1:8096")
    if parts.scheme == "http" and not (allow_http or is_loopback(parts.netloc)):
        raise BadInput(f"{url} would receive the token unencrypted", hint="use https://, or add --allow-http")


def _token(given: CatchUpOptions) -> str:
    path = given.token_file
    text = text_file.decode(secret_file.read(path), str(path)) if path else os.environ.get(_TOKEN_VARIABLE, "")
    token = text_file.stripped(text)
    if not (token and token.isascii() and token.isprintable()):
        raise BadInput(
            "--server needs a token of ASCII characters on one line",
            hint="give the secret of [catch_up] token as --token-file FILE",
        )
    return token


def _login(dsn: str) -> str:
    try:
        has_password = "password" in conninfo_to_dict(dsn)
    except psycopg.ProgrammingError:
        raise BadInput("--dsn is not a connection string", hint="write one like 'user=postgres'") from None
    if has_password:
        raise BadInput("--dsn contains a password, which other users can see", hint="use passfile=FILE in it")
    return dsn


def _timeout_s(text: str) -> float:
    try:
        seconds = duration(text).total_seconds()
    except ValueError as error:
        raise BadInput(f"--timeout: {error}") from None
    if not seconds:
        raise BadInput("--timeout must be longer than 0", hint="for example 10s")
    return seconds

"""The hint of each error names the setting or the step that solves it."""

from __future__ import annotations

import ssl

import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.storage.stores import failures
from threefold.storage.stores.failures import not_connected, of_status
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.probe import probe
from threefold.storage.stores.store import Unknown

SKEWED = "<RequestTime>20261219T080000Z</RequestTime><ServerTime>2026-12-19T09:00:00Z</ServerTime>"
MALFORMED = "<Message>the region 'us-east-1' is wrong; expecting 'eu-south-7'</Message><Region>eu-south-7</Region>"
ELSEWHERE = "<Message>The me-south-1 location constraint is incompatible for the region specific endpoint</Message>"


@pytest.mark.parametrize(
    ("status", "code", "more", "expected"),
    [
        (403, "RequestTimeTooSkewed", SKEWED, "clock says 2026-12-19 08:00:00 and the store's 2026-12-19 09:00:00 UTC"),
        (403, "RequestTimeTooSkewed", "", "clocks"),
        (403, "AuthenticationFailed", "Request date header too old", "clocks"),
        (403, "AuthenticationFailed", "", "secret_access_key"),
        (403, "SignatureDoesNotMatch", "", "secret_access_key"),
        (403, "InvalidAccessKeyId", "", "access_key_id"),
        (400, "ExpiredToken", "", "expired"),
        (403, "AccessDenied", "", "permission"),
        (404, "NoSuchBucket", "", "url"),
        (404, "ContainerNotFound", "", "url"),
        (400, "AuthorizationHeaderMalformed", MALFORMED, 'region = "eu-south-7"'),
        (400, "IllegalLocationConstraintException", ELSEWHERE, 'region = "me-south-1"'),
        (400, "EntityTooLarge", "", "client_max_body_size"),
        (413, "", "<html>too large</html>", "client_max_body_size"),
        (400, "KMS.DisabledException", "", "KMS"),
        (429, "SlowDown", "", "rate"),
        (503, "SlowDown", "", "rate"),
        (503, "", "", "overloaded"),
        (400, "XMinioAdminBucketQuotaExceeded", "", "full"),
        (403, "AccessDenied", "<Message>Forbidden: Bucket size quota is reached</Message>", "full"),
        (507, "InsufficientStorage", "", "full"),
        (501, "NotImplemented", "", "If-None-Match"),
        (404, "", "<!DOCTYPE html><html>", "endpoint"),
        (400, "", "Client sent an HTTP request to an HTTPS server.", "https://"),
        (412, "PreconditionFailed", "", ""),
        (404, "NoSuchKey", "", ""),
    ],
)
def test_the_hint_names_the_cause(status: int, code: str, more: str, expected: str) -> None:
    failure = of_status(status, f"<Error><Code>{code}</Code>{more}</Error>" if code else more)
    assert failure.code == code
    assert expected in failure.hint
    assert bool(expected) == bool(failure.hint)


def test_rate_limit_errors_are_recognised() -> None:
    assert of_status(429, "").throttled
    assert of_status(503, "<Code>SlowDown</Code>").throttled
    assert not of_status(500, "<Code>InternalError</Code>").throttled


@pytest.mark.parametrize(
    ("problem", "hint"),
    [
        ("UnknownIssuer", "ca_file"),
        ("unable to get local issuer certificate", "ca_file"),
        ("NotValidForNameContext", "name"),
        ("Hostname mismatch, certificate is not valid for 's1.example'.", "name"),
        ("certificate has expired", "clock"),
    ],
)
def test_certificate_errors_have_a_hint(problem: str, hint: str) -> None:
    assert hint in failures.hint_for_certificate(problem)[1]


async def test_a_web_console_at_the_endpoint_is_reported() -> None:
    class Console(MemoryStore):
        async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes:
            return b"<!DOCTYPE html><html>Sign in</html>"

    finding = (await probe(Console("S1"), SystemClock())).findings[0]
    assert finding.is_fault
    assert "web page" in finding.text
    assert "endpoint" in finding.remedy


def test_connection_errors_have_a_hint() -> None:
    untrusted = ssl.SSLCertVerificationError()
    untrusted.verify_message = "unable to get local issuer certificate"
    assert "ca_file" in not_connected(untrusted).hint
    assert "http://" in not_connected(ssl.SSLError("WRONG_VERSION_NUMBER")).hint
    assert not_connected(ConnectionRefusedError()).reason == "cannot be reached"


@pytest.mark.parametrize("status", [407, 403])
async def test_a_proxy_that_refuses_the_connection_is_reported(status: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with FaultProxy() as proxy:
        proxy.do(Fault.ANSWER, status=status)
        for name in ("https_proxy", "HTTPS_PROXY"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.port}")
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        config = StoreConfig(
            "S1", "s3://bkt", "https://store.example", access_key_id="AKID", secret_access_key="hush", log_timeout=5
        )
        answer = await open_store(config).read("k")
    assert isinstance(answer, Unknown)
    assert answer.reason == "S1 cannot be reached through the proxy"
    assert "HTTPS_PROXY" in answer.hint

"""Security headers, the public address, request bodies and errors."""

from __future__ import annotations

import pytest

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, NotFound
from threefold_crm.edge.edge_errors import TooLarge, TooMany
from threefold_crm.edge.headers import RequestHeaders, client_address, origin_of, with_security_headers
from threefold_crm.edge.problems import problem_of
from threefold_crm.edge.request_body import RequestBody, max_body_bytes
from threefold_crm.model.crm_errors import Invalid, NotSaved, Stale

OURS = origin_of("https://crm.example")
LOCAL = origin_of("http://localhost:8000")
assert OURS is not None
assert LOCAL is not None


@pytest.mark.parametrize(
    ("url", "origin", "host", "name"),
    [
        ("https://CRM.example/", "https://crm.example", "crm.example", "crm.example"),
        ("https://crm.example:443", "https://crm.example", "crm.example", "crm.example"),
        ("https://crm.example:8443/x", "https://crm.example:8443", "crm.example:8443", "crm.example"),
        ("http://localhost:8000", "http://localhost:8000", "localhost:8000", "localhost"),
        ("http://crm.localhost", "http://crm.localhost", "crm.localhost", "crm.localhost"),
        ("https://[2001:DB8::7]:8443/", "https://[2001:db8::7]:8443", "[2001:db8::7]:8443", "2001:db8::7"),
        ("https://büro.example", "https://xn--bro-hoa.example", "xn--bro-hoa.example", "xn--bro-hoa.example"),
    ],
)
def test_the_public_address_gives_origin_host_and_relying_party(url: str, origin: str, host: str, name: str) -> None:
    found = origin_of(url)
    assert found is not None
    assert (found.url, found.host, found.name) == (origin, host, name)


@pytest.mark.parametrize(
    "url",
    [
        "http://crm.example",
        "http://10.0.0.1:8000",
        "ftp://localhost",
        "crm.example",
        "",
        "https://x:99999",
        "https://[x",
    ],
)
def test_invalid_public_addresses_are_refused(url: str) -> None:
    assert origin_of(url) is None


def test_a_response_for_a_frame_runs_no_script_and_loads_nothing() -> None:
    headers = with_security_headers([(b"x-frame-options", b"SAMEORIGIN")], OURS, public=False)
    [policy] = [value for name, value in headers if name == b"content-security-policy"]
    assert policy.startswith(b"sandbox ")
    assert b"default-src 'none'" in policy
    assert b"script" not in policy
    assert [value for name, value in headers if name == b"x-frame-options"] == [b"SAMEORIGIN"]


def test_every_response_has_the_security_policy_and_routes_can_only_restrict_it() -> None:
    headers = with_security_headers([(b"Content-Security-Policy", b"sandbox"), (b"x-thing", b"1")], OURS, public=False)
    added, ours = [value for name, value in headers if name.lower() == b"content-security-policy"]
    assert added == b"sandbox"
    for part in (b"default-src 'self'", b"frame-ancestors 'none'", b"form-action 'self'", b"base-uri 'none'"):
        assert part in ours
    assert b"unsafe" not in ours
    weak = dict(
        with_security_headers(
            [(b"X-Content-Type-Options", b"none"), (b"x-frame-options", b"ALLOW")], OURS, public=False
        )
    )
    assert (weak[b"x-content-type-options"], weak[b"x-frame-options"]) == (b"nosniff", b"DENY")
    assert dict(headers)[b"x-content-type-options"] == b"nosniff"
    assert b"strict-transport-security" in dict(headers)
    assert dict(headers)[b"x-thing"] == b"1"


def test_strict_transport_security_is_not_sent_on_localhost() -> None:
    assert b"strict-transport-security" not in dict(with_security_headers([], LOCAL, public=False))


def test_responses_with_data_are_never_cached() -> None:
    kept = [(b"cache-control", b"public, max-age=9")]
    assert dict(with_security_headers(kept, OURS, public=False))[b"cache-control"] == b"no-store"
    assert dict(with_security_headers(kept, OURS, public=True))[b"cache-control"] == b"public, max-age=9"
    assert dict(with_security_headers([], OURS, public=True))[b"cache-control"] == b"no-store"


@pytest.mark.parametrize(
    ("pairs", "cross_site"),
    [
        ({}, False),
        ({"origin": "https://crm.example"}, False),
        ({"sec-fetch-site": "same-origin"}, False),
        ({"origin": "https://evil.example"}, True),
        ({"origin": "null"}, True),
        ({"origin": "https://crm.example.evil"}, True),
        ({"sec-fetch-site": "cross-site"}, True),
        ({"sec-fetch-site": "same-site"}, True),
        ({"origin": "https://crm.example", "sec-fetch-site": "cross-site"}, True),
    ],
)
def test_requests_from_other_sites_are_recognised(pairs: dict[str, str], cross_site: bool) -> None:
    headers = RequestHeaders([(name.encode(), value.encode()) for name, value in pairs.items()])
    assert headers.from_elsewhere(OURS) is cross_site


def test_cookies_are_found_by_their_complete_name() -> None:
    headers = RequestHeaders([(b"cookie", b"a=1; x__Host-t=2; __Host-t=3=4"), (b"Cookie", b"b=5")])
    assert headers.cookie("__Host-t") == "3=4"
    assert headers.cookie("b") == "5"
    assert headers.cookie("t") == ""


async def test_the_body_limit_applies_to_received_and_declared_bytes() -> None:
    async def receive() -> dict[str, object]:
        return {"type": "http.request", "body": b"x" * 60, "more_body": True}

    body = RequestBody(receive, 100, "10")
    await body.receive()
    with pytest.raises(TooLarge):
        await body.receive()
    assert body.too_large
    with pytest.raises(TooLarge):
        RequestBody(receive, 100, "101")


def test_only_uploads_outside_connect_may_be_larger_than_json() -> None:
    def of(path: str, kind: bytes) -> int:
        return max_body_bytes(path, RequestHeaders([(b"content-type", kind)]))

    assert of("/api/v1/imports", b"text/csv; charset=utf-8") > of("/api/v1/queries", b"application/json")
    assert of("/connect/enrol", b"text/csv") < of("/api/v1/queries", b"application/json")


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (Invalid("x", {"name": "is missing"}), 422, "invalid"),
        (BadInput("x"), 400, "bad-input"),
        (NotFound("x"), 404, "not-found"),
        (Stale("x"), 412, "stale"),
        (NotSaved("x"), 503, "not-saved"),
        (TooMany("x", 1.2), 429, "too-many"),
        (RuntimeError("secret"), 500, "internal"),
    ],
)
def test_each_error_has_its_http_status(error: Exception, status: int, code: str) -> None:
    problem = problem_of(error, SystemClock())
    content = problem.content()
    assert (problem.status, content["type"]) == (status, f"urn:threefold:problem:{code}")
    assert "secret" not in str(content)
    assert ("Retry-After" in problem.headers) == (status in {429, 503})
    if isinstance(error, TooMany):
        assert problem.headers["Retry-After"] == "2", (
            "it must be rounded up, or the next request would be refused again"
        )
    if isinstance(error, Invalid):
        assert content["fields"] == {"name": "is missing"}
    if status == 500:
        assert content["incident"]


def test_the_host_header_may_have_the_default_port() -> None:
    assert OURS.is_named("CRM.example")
    assert OURS.is_named("crm.example:443")
    assert not OURS.is_named("crm.example:80")
    assert not OURS.is_named("")
    assert LOCAL.is_named("localhost:8000")


@pytest.mark.parametrize(
    ("lines", "counted"),
    [
        (["1.1.1.1, 192.0.2.7"], "192.0.2.7"),
        (["1.1.1.1", "192.0.2.7"], "192.0.2.7"),  # HAProxy adds a separate header line
        (["192.0.2.7:51234"], "192.0.2.7"),
        (["[2001:db8::7]:51234"], "2001:db8::/64"),
        (["2001:db8::7"], "2001:db8::/64"),
        ([], "10.0.0.1"),
    ],
)
def test_the_clients_address_is_the_one_that_the_trusted_proxy_added(lines: list[str], counted: str) -> None:
    headers = RequestHeaders([(b"x-forwarded-for", line.encode()) for line in lines])
    assert client_address(("10.0.0.1", 1), headers, trust_proxy=True) == counted
    assert client_address(("10.0.0.1", 1), headers, trust_proxy=False) == "10.0.0.1"

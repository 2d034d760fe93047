"""The stored bytes of the encrypted documents. The samples were written by an earlier version."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

from threefold.features.failover.detection.store_monitor import report_beacon
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import open_object, seal_object
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.protect.reports import leader_beacon
from threefold.protect.sites import agent_beacon, switch_steps
from threefold.protect.sites.monitor_report import MonitorReport, PostgresObservation, ProbeResult
from threefold.storage.quorum import announcements, degraded, history_files
from threefold.storage.quorum.membership import Membership
from threefold.storage.stores.health import StoreOperation
from threefold.storage.traffic import request_counts
from threefold.storage.traffic.traffic_recorder import counts_beacon
from threefold.storage.vault import delete_intents
from threefold.upkeep.scrub import scrub_record

KEYRING = Keyring(bytes(range(32)))
NONCE = bytes(range(12))
AT = "2026-12-21T12:00:00+00:00"
SENTINEL = report_beacon("beacons/sentinel-third")
COUNTS = {"2026-12-21": {("S1", "log entries", StoreOperation.CREATE): request_counts.Count(5, 1, 2, 3)}}
# By object key: the document.
DOCUMENTS: dict[str, Any] = {
    "beacons/leader": leader_beacon.LeaderStatus(
        3, "w", "host", "m", 7, 9, AT, "streaming", "", 7, 1, Lsn(16), Lsn(32), "sync", 0.0, voters=("S1",)
    ),
    "beacons/agent-office": agent_beacon.SiteAgentStatus(
        "office", "run", 3, AT, "host", "m", 7, "ok", "active", evidence=("reason",)
    ),
    "beacons/sentinel-third": MonitorReport(
        "third", "cloud", "run", 4, {"office": PostgresObservation(ProbeResult.OK)}
    ),
    "beacons/traffic-protect": request_counts.TrafficRecord(AT, AT, 4, COUNTS, earlier_build=AT),
    "beacons/scrub": scrub_record.ScrubRecord("run", 2, AT, AT, finished=True, objects={"S1": 3}),
    "switches/00000001/00": switch_steps.SwitchStep(
        switch_steps.StepKind.ORDERED, "host", AT, 0.5, {"to": "cloud", "source": "office"}
    ),
    "degraded/00000002/0000000000000010": degraded.Declaration(2, 1, Lsn(16), AT, "host", 3),
    "members/00000001": Membership(1, ("S1", "S2"), "S3", "S4"),
    "timelines/00000002": b"1\t0/3000000\tno recovery target specified\n",
    "prune/a.run-now": delete_intents.Mark(
        "a", datetime(2026, 12, 21, tzinfo=UTC), frozenset({"packs/1"}), ("s",), "run"
    ),
}
ENCODE: dict[str, Callable[[Any], bytes]] = {
    "beacons/leader": lambda status: leader_beacon.BEACON.encode(status, KEYRING, NONCE),
    "beacons/agent-office": lambda status: agent_beacon.beacon_of("office").encode(status, KEYRING, NONCE),
    "beacons/sentinel-third": lambda report: SENTINEL.encode(report, KEYRING, NONCE),
    "beacons/traffic-protect": lambda record: counts_beacon("protect").encode(record, KEYRING, NONCE),
    "beacons/scrub": lambda record: scrub_record.BEACON.encode(record, KEYRING, NONCE),
    "switches/00000001/00": lambda step: switch_steps.encode(step, "switches/00000001/00", KEYRING, NONCE),
    "degraded/00000002/0000000000000010": lambda declaration: degraded.encode(declaration, KEYRING, NONCE),
    "members/00000001": lambda membership: announcements.encode_announcement(membership, KEYRING),
    "timelines/00000002": lambda history: history_files.seal_history(KEYRING, 2, history),
    "prune/a.run-now": lambda mark: delete_intents.encode(mark, KEYRING, NONCE),
}
DECODE: dict[str, Callable[[bytes], Any]] = {
    "beacons/leader": lambda body: leader_beacon.BEACON.decode(body, KEYRING),
    "beacons/agent-office": lambda body: agent_beacon.beacon_of("office").decode(body, KEYRING),
    "beacons/sentinel-third": lambda body: SENTINEL.decode(body, KEYRING),
    "beacons/traffic-protect": lambda body: counts_beacon("protect").decode(body, KEYRING),
    "beacons/scrub": lambda body: scrub_record.BEACON.decode(body, KEYRING),
    "switches/00000001/00": lambda body: switch_steps.decode(body, "switches/00000001/00", KEYRING),
    "degraded/00000002/0000000000000010": lambda body: degraded.decode(
        body, "degraded/00000002/0000000000000010", KEYRING
    ),
    "members/00000001": lambda body: announcements.decode_announcement(body, "members/00000001", KEYRING),
    "timelines/00000002": lambda body: history_files.open_history(KEYRING, 2, body),
    "prune/a.run-now": lambda body: delete_intents.decode("prune/a.run-now", body, KEYRING),
}
COMPRESSED = {"beacons/traffic-protect", "prune/a.run-now"}  # their bytes depend on the version of Zstandard
STORED = {
    "beacons/leader": (
        "AAECAwQFBgcICQoLM0ZLWbYkmwgFEy5dDmY5s80of3Xh7dvGvkyUoz668DvoJnt5TBsTIThISVS5UdfLdSzM+YLEBTErIa8c11gVo6CBplYm"
        "Yvvh65Q3tu0wv1l9iK/IOLnqlPWOHrGscLAJ4Pt3WFBruTlPG/eSGlVpbrYIhVtNNVeFx42GOttk8B1w4puOkO1rN671sDsniCyJE3Fs94R6"
        "5TrsrYeAL8sRZJ5/mWoC63Iw7HFssDwHsAMIRRuO+s0LbeIhHnC7oOyYUgsalXAqWRg0cY236ezcvU7p6r0uY8vuBujx/160TWDHwiG8oAXt"
        "mw8Gsi+1+F9pHwpgRJLF2rZ5heU+fUYu2D7zxN0GFjg8t5N2aNujmsKf7iNRRJPPMG3DbOHeYw7GhRmLK/ifcOnpLlKbzsodVIQW4I1s2zX1"
        "b5pd4h5YcMy5nNnuku39LjEMV42vJx0j4tvuDzQpmMHj4MXskzSPzLLvgkWRTNYA1fh7eanBkWxOBYYtiu/8sRY88hSo734qCsK9lzrCKamk"
        "WU9XCqbo25cR/0AV6VvDEGkFtWm5/gQgCEiO0nHHcC5N5JPZXJQsleTZAdmRNeJJbCPuEETE/fT++u5CE39KDjamdmSZNTkq0k2GzMXMS2yZ"
        "hqsMgvA49w1RayZpp8yQ7qmPSQ=="
    ),
    "beacons/agent-office": (
        "AAECAwQFBgcICQoLM0ZLWbYkmwgFEy5dDmYvqtYuNW3774eM+AeAtHXitWu4aTV5ARkdc29OBAvtUY+ONjCBsNbVBTErLbpdhRFZ9LKJsFl6"
        "cvrz+LBv4PU6r1RhmKaabeKuhu2CB7/kPaIJ4Pt3WAo0+HtABuWdRQVeN+1c0ElNJUXD1ZGcKJsvuB9osdjDxKo6ee+jpm1vzW+LET0n9Yoo"
        "qCTs7s7PY4hIMNUr0GgMuCki+2BomTBB701eDlHHvcxePrZ1WnKj9LXZF0UAj3B4QQIlf4+5uqvbvUf80f5gYdP+C/vt/VD7HXbH0xu0okKz"
        "mRcEvD+4vg45VE82At2XmfY8ya4paxRtp27l3NccFi4884BqdOH834OT7zdbOd6HeWHJYOPeP1uQhimIJ/6pbPOkZhfCicZGVNlRqMl+miK4"
        "ONcWtEFaaJ+yh8Hn0K66bWhPEN/3YlsZ55CwSiE30cP7tvG6hCOdneeh+zruXdYrnKo9YKvHuj1WH5YxhP2j/1Ur6AqixFQqTZb5mDXJePao"
        "HwxaHbX8xd4T5xNDpAWGQSpc4VuLvAY4RQ/BkSOcXyNY+ZXTXJQsh+rVA4icJOECNWqpXAud/b2p6Odc6k7Dsf8IE1U+VH1qDmUwdQ=="
    ),
    "beacons/sentinel-third": (
        "AAECAwQFBgcICQoLM0ZLWbYkmwgFEy5dDmYqosw/djC+79LKvBqLuCWqt2XqPigyT1wdOzoCRUuiBonJe2SB+IOICyspbrwK0RNX5qDZ4xU/"
        "Yu3h/ch+8Lxj6wsiireKJvrx0KnHRPiuaPEG4Kk4CRZ5sS9ARa6dBEQfL/Zd1g4EdkWU15/JZIAos0o8s8PPxvs4Yazt420ggyaKFWhl94R6"
        "5T/7pYCKY9MLZskz3iRP72VhtDQjhzoQoTIdSxi47J0Td6xjXjy19KeGRgssmnJtPEsnZ4377+XE5QKu+e19N4yBSL6kggG2VTLM1Ci5+kCr"
        "ykRKz3Lp6FVrXV8uTMuXmbV+mvsvdhc2wjywkZNHV3ty8Yhybuu+3ZvQojJMDceAdy3RbOHeZBrbgjXZdKriIbGmflPQh4E5EN1Rv48t2Tjv"
        "bpsYtk8eI5+8tsbrxKj9dXIBR5G3blle5ZC5SiM92oTjrIr2gyqQwqjtqh6xCZEwprE9bKbHjCgdQMQjkO3hqhsgrVzl/0QuDsW13G6FKbH5"
        "QgIbW6fnx9pC/wlB/QvVBi5RtwjE8FFsDkOMym2cA2wW9YbFHcYun+jJD4raI+IKIiH2EljI/6X65/tVHn9KDiSoembINzMm23uS0NWLAm6T"
        "irtTJ+HA5Wi7o7qOkawjeBnBCPAYoLGeF31KPpCC0sIp2KvTVQYXELRoIzbLIN36KBMYT5N1oRzY8gkYtR4qUCC2Rf7bl/zFE28XfuWJ0ysq"
        "z/QUXG68cUmZYOrYtuI/MBw="
    ),
    "beacons/traffic-protect": (
        "AAECAwQFBgcICQoLM0ZLWbYkmwgFEy5dKl2G/KoabF6fqbDcQPzGo3qRGmLE+TnaEdbalgBAGhBi7TpkQvOGgH3pZ5Ng2F1kppWMmzZh7u1v"
        "HOrFqMhfkUChnOBsfwKP9HBt2nEE+JNrtdqnF4HjrTSesn/8plu9nudH59iWHujbmsh0hHXcbbZJlF0vrTYIwl3MHxDfcyyXd3jkC4q4YwiF"
        "qYweZbH97Q=="
    ),
    "beacons/scrub": (
        "AAECAwQFBgcICQoLM0ZLWbYkmwgFEy5dr0h1ebrzikrihYFdCftts1jJwQXhf8gob5hgpGTcODvfEnSuLkJogbVbGrEzaYAMz2jUsmXXUqKk"
        "5p64H977MwxKS70U/KX5CkPG17IyYIqHUv8MXgGCgfwqgG1T0CjOU9+3gHszfb1zfqj+l3HFY83+MfiwYjboKLD2TbgHzjeCGgcjjxRgFBn6"
        "k1TJfvyjbzERWTwFEp2Ztftp6O53l8WHNq/7LEbCESAxrWF3LBrewUf1/xtMyhYSpa1/YPHEHLOJFNuqpfkQGxnHmC9N+dbCH7CWzz0nMROt"
        "gcFR/BNserld0SC+1meQ9NWoYpHtVHgNgg7M7I2q4Q=="
    ),
    "switches/00000001/00": (
        "AAECAwQFBgcICQoLM0ZLWbYkmwgFEy5dWl88HTxHezreSOYmccsUn0UO+yKZb4FUzXiDmUyZrgRMaR7gC516u4Zo1cbHWgDGwISkdZt0bPll"
        "rChcnAxXhAiV/lbElsVxzex3BHiiAjxELunqhlkpW94qoJ5Nsw5tc+9UJW4MBhdoWAv6WOYkOVqMDXnVTnZPNF71e4C/C7WfFfndpwLuT6k0"
        "PI5jVflAWJw="
    ),
    "degraded/00000002/0000000000000010": (
        "AAECAwQFBgcICQoLM0ZLWbYkmwgFEy5d1Bbbt4gZCAaAI4T350kCUXhSDwHJ0mFV6jz9GD9i6VhfHQqJKyPsrcDv6YUyiLqbla3PNsMqma5q"
        "tScYKfLEjuqrtLLjwFOoECY3VK1X89rVy1aFof9/3BbMahFLFtmZlYPioxZEUyY8Id6hKvVPiWOoqZZoX1wHRJ0bjLjzD+BR42O45g=="
    ),
    "members/00000001": (
        "sB3CwU8EfDqrK4YhM0ZLWbYkmwgFEy5dxTxKhRIQsgroehiW2L48drUdGo+Q2eN07CDUm4EwSoAHUQrzku76u9mCvFkMfCLTKlEy33HUySSO"
        "W6Y0tPaQy08AykV8VMyiujT1zbCEWe0itZiy+QXGWU9vvw=="
    ),
    "timelines/00000002": (
        "7OqYy/DX2rLkWcnpM0ZLWbYkmwgFEy5d3GH5Z2HKbvXesxG8FXRoOMmLDzqF06TnYdXt/cBVgtLgqN+c5tJw4xJG5EDItr96DH5zpiX5jHl/"
    ),
    "prune/a.run-now": (
        "AAECAwQFBgcICQoLM0ZLWbYkmwgFEy5dQ0m0rmyBQUopqEr3xrgPaeKh9egUiMXHiTQtJFJEOeke3S594ep1TZNJsnwbcZyEvZ4vhEJMzYTo"
        "3et9P7Um97HUdr45g/Z5u1dV0/uDpfPuhz60UW3N1jQ6EEc7E8AF"
    ),
}


@pytest.mark.parametrize("key", DOCUMENTS)
def test_a_stored_document_opens_and_is_written_with_the_same_bytes(key: str) -> None:
    stored = b64decode(STORED[key])
    assert DECODE[key](stored) == DOCUMENTS[key]
    if key in {"beacons/leader", "beacons/agent-office", "beacons/sentinel-third"}:  # these have the mark at the end
        stored = seal_object(open_object(stored, "beacon", key, KEYRING) + b"\n", "beacon", key, KEYRING, stored[:12])
    written = ENCODE[key](DOCUMENTS[key])
    assert DECODE[key](written) == DOCUMENTS[key] if key in COMPRESSED else written == stored


@pytest.mark.parametrize("key", DOCUMENTS)
def test_a_truncated_or_changed_document_is_damaged(key: str) -> None:
    stored = b64decode(STORED[key])
    for body in (b"", stored[:11], stored[:40], stored[:-1], stored[:-1] + bytes([stored[-1] ^ 1])):
        with pytest.raises(Damaged):
            DECODE[key](body)

"""The kernel's estimate of the round trip for received data extends the time limits only during a download."""

import pytest

from threefold.kernel.network.tcp import TcpInfo
from threefold.storage.stores.connection_observer import ObservedConnection, kernel_time

_QUIET = TcpInfo(**dict.fromkeys(TcpInfo._fields, 0))


def _round_trip_s(estimate_s, looks):
    """``looks``: one letter for each second: s if bytes were sent, r if some were received, b for both."""
    began = kernel_time() - len(looks)
    info = _QUIET._replace(rcv_rtt=estimate_s * 10**6)
    connection = ObservedConnection(1, ("127.0.0.1", 443), info, began)
    for second, look in enumerate(looks, 1):
        info = info._replace(bytes_acked=info.bytes_acked + (look in "sb"))
        info = info._replace(data_segs_in=info.data_segs_in + (look in "rb"))
        connection.update(info, began + second)
    return connection.round_trip_s


@pytest.mark.parametrize("looks", ["b.....sr", "s....r", "bbbbbbsr", "srrrrrsr"])
def test_idle_time_and_a_slow_server_are_no_delay_of_the_line(looks):
    assert _round_trip_s(6, looks) == 0


@pytest.mark.parametrize("looks", ["srrrrr", "brrrr", "sr..rr"])
def test_a_long_download_shows_the_queue_of_a_router(looks):
    assert _round_trip_s(3, looks) == 3

"""The value of synchronous_standby_names that Threefold advises and sets."""

import pytest

from threefold.protect.primary.commit_rules import our_ack_is_required, wanted_standby_names


@pytest.mark.parametrize(
    ("agents", "current", "wanted"),
    [
        ((), "", "ANY 1 (threefold)"),
        (("threefold_files",), "ANY 1 (threefold)", "FIRST 2 (threefold, threefold_files)"),
        (("web1", "web-2", "web1"), "", 'FIRST 3 (threefold, web1, "web-2")'),
        (("threefold_files",), "ANY 2 (threefold, replica)", "FIRST 3 (threefold, threefold_files, replica)"),
        ((), "ANY 1 (threefold, replica)", "ANY 1 (threefold)"),
        ((), "*", "ANY 1 (threefold)"),
        ((), "FIRST 2 (threefold, threefold_files)", "ANY 1 (threefold)"),
    ],
)
def test_the_wanted_value_requires_the_server_each_agent_and_the_standbys_required_before(agents, current, wanted):
    assert wanted_standby_names(agents, current=current) == wanted
    assert all(our_ack_is_required(wanted, name) for name in ("threefold", *agents))

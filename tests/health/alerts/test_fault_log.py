"""The order and the times of the messages about one fault."""

from threefold.health.alerts.fault_log import FaultLog
from threefold.health.alerts.messages import fault_message
from threefold.kernel.output.finding import Finding, Severity


def test_messages_have_the_present_time_after_a_clock_was_a_year_ahead() -> None:
    log, year_s = FaultLog(), 366 * 86400
    for severity, at in ((Severity.WARNING, year_s), (Severity.OK, 60), (Severity.WARNING, 120)):
        log.merge([log.next_entry(Finding("clock", severity, "text"), str(at), at, "sender", ())])
    messages = [fault_message("crm", each) for each in log.entries]
    assert [(each.event, each.facts["since"][:4], each.facts["at"][:4]) for each in messages] == [
        ("fault_began", "1971", "1971"),
        ("fault_ended", "1970", "1970"),
        ("fault_began", "1970", "1970"),
    ]

"""A files agent works only where the current files are."""

from __future__ import annotations

from threefold.protect.sites.files_site_rule import why_idle
from threefold.protect.sites.switch_steps import StepKind, Switch, Switches, SwitchStep


def _switch(to: str, host: str | None, *, promoted: bool = True, without_files: bool = False) -> Switch:
    """``host``: that has the copy; None if the switch knew no files."""
    files = [{"name": "uploads", "host": host, "copied": True}] if host else []
    order = SwitchStep(StepKind.ORDERED, "", "", 0, {"to": to, "without_files": without_files})
    return Switch(1, (order, SwitchStep(StepKind.PROMOTING, "", "", 0, {"files": files}))[: 1 + promoted], 2)


def _why(*switches: Switch, site: str = "a", host: str | None = "db") -> str:
    return why_idle(Switches(switches), first_site="a", site=site, sets=["uploads"], host=host)


def test_the_agents_change_when_the_promotion_is_decided() -> None:
    ordered, promoted = _switch("b", "dr", promoted=False), _switch("b", "dr")
    assert not _why()
    assert not _why(ordered)
    assert "a is the active site" in _why(ordered, site="b", host=None)
    assert "b is the active site" in _why(promoted)
    assert "b is the active site" in _why(promoted, host=None)
    assert not _why(promoted, site="b", host=None)


def test_after_a_failback_only_the_host_with_the_copy_works() -> None:
    away, back = _switch("b", "dr"), _switch("a", "db")
    assert not _why(away, back)
    assert "--site a" in _why(away, back, host="app")
    assert not _why(away, back, host=None)
    assert "--site a" in _why(away, _switch("a", "db", without_files=True))
    assert "--site a" in _why(away, _switch("a", None))


def test_switches_from_before_the_files_were_protected_do_not_count() -> None:
    assert not _why(_switch("b", None), _switch("a", None), host="app")


def test_a_recovery_after_a_switch_brings_the_files_to_its_own_host() -> None:
    switch = _switch("b", "dr")
    assert "has not brought" in _why(switch, site="b", host="new")
    assert not why_idle(Switches((switch,), after_switch=1), first_site="b", site="b", sets=["uploads"], host="new")

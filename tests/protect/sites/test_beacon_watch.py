"""An older copy of a beacon, as a spared store has it, is no sign of life."""

from types import SimpleNamespace

from threefold.protect.sites.agent_beacon import BeaconWatch


def test_stores_that_answer_in_turn_do_not_keep_a_dead_process_alive():
    now = 0.0
    watch = BeaconWatch(SimpleNamespace(monotonic=lambda: now), silence=10)
    for beat in (1, 2, 3):
        watch.observe("run", beat)
    assert watch.alive
    for beat in (1, 3) * 6:
        now += 1
        watch.observe("run", beat)
    assert not watch.alive

"""The names by which a systemd unit tells its process that a stop is planned. planned.py reads the marks. Pure."""

from typing import Final

STOP_MARK: Final = "THREEFOLD_PLANNED_STOP"  # names the file that a unit creates before a restart or a reboot
POWER_OFF: Final = ".off"  # the suffix of that file if the machine shuts down, also for a reboot

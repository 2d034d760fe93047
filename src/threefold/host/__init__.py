"""Sets Threefold up on a machine and keeps it running: `init`, `up`, the units of `systemd`, and their tasks."""

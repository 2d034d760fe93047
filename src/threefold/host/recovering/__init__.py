"""The steps of `threefold recover` on this machine: the database, the settings, the start at boot, and the files.

Begin with recovery_steps.py, which carries out an order (recovery_order.py). The package `recover` restores the
database, start_at_boot.py hands its server to systemd, and files_step.py restores the files. repeated_recovery.py
checks a folder of which only the files are left. patroni_bootstrap.py is the server of a recovery for Patroni.

With a recovery file, machine_plan.py first prepares the machine, and packages.py installs what it lacks.
"""

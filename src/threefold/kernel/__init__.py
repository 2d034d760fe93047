"""What every group may use: errors, the clock, keys, LSNs, the log of a process, and text.

Read five modules first, because nearly all other code uses them. errors.py has the error classes and their exit
codes, clock.py is the only source of time and randomness, and report.py logs events. lsn.py is a position in the
WAL, and majority.py says why two of three stores are enough.

Four modules describe this build. version.py has its version, and installation.py says how it was installed.
features.py lists the formats that earlier builds lack, and postgres_versions.py the supported versions of PostgreSQL.

local_files.py names the files in a system's folder, and store_kinds.py describes each kind of store.

The packages are small tools, by subject: `crypto`, `disk`, `network`, `protocols`, `parsing`, `output`, `process` and
`machine`.
"""

"""A PostgreSQL server on this machine: its process, its control file, and the settings that it accepts."""

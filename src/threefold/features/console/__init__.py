"""`threefold console`: pages that show the protection of systems, and run their commands as jobs."""

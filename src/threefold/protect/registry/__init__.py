"""Records which processes use a system's stores, so that a new format is written only when all of them know it."""

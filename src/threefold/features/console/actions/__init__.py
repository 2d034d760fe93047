"""What an operator can start. Each module has `ACTIONS`, which registry.py lists."""

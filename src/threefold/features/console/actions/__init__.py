"""What an operator can start. Each module has `ACTIONS`, which all_actions.py lists."""

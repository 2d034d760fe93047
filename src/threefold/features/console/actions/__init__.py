"""What an operator can start. action.py is the interface, and all_actions.py lists the other modules' `ACTIONS`."""

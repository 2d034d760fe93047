"""Tells people of a fault: notifier.py decides when a message is due, and channels.py delivers it."""

"""Tells people of a fault: notifier.py decides when a message is due, and channels.py delivers it.

channel_kinds.py describes each channel. mail.py, webhook.py and phone.py build its receivers, and alerts_wiring.py
collects those of the settings. A replaced machine sends only the message of replacement_alert.py.
"""

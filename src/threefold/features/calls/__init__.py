"""Moves telephone calls to the second contact centre, and back.

Begin with call_switch.py, which switches and keeps the log. switch_record.py has the log's records and the interface of
a telephone system, which kamailio.py and `CallWebhook` implement. calls_wiring.py has the latter, and builds the switch
from the settings.
"""

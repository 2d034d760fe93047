"""Threefold: when the CRM says "saved", the change is on two of three independent storage servers."""

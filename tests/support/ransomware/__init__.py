"""Attachments of real types, and the programs that encrypt them."""

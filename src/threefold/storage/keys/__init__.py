"""The wrapped master keys in the stores: wrapped.py lists, writes and deletes them, and unwrap.py opens them."""

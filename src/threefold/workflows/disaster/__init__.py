"""What a recovery or a switch needs to know before it begins, and what is kept in advance for that day."""

"""What employees must not overlook: unread cases, notifications, and who else has a case open."""

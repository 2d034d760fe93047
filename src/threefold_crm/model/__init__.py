"""The CRM's domain model: the table of record types, validation, list queries and permissions. No input or output."""

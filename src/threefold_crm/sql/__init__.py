"""Access to the CRM's PostgreSQL: connections, transactions, statements, locks and migrations."""

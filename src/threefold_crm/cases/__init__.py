"""Cases: the queries and requests of customers."""

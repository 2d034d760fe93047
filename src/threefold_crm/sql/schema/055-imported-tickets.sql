-- The ids that imported issues had in another program. `number` is the one that people know. `record` is a second,
-- internal id, by which a file of messages can refer to the ticket. Two programs can use the same number.
CREATE TABLE crm.imported_tickets (
    query_id uuid PRIMARY KEY,
    number   text,
    record   text
);
CREATE INDEX imported_tickets_number ON crm.imported_tickets (lower(number));
CREATE INDEX imported_tickets_record ON crm.imported_tickets (record);

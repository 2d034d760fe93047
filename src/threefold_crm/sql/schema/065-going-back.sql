-- What a copy of the database, or its recovery to an earlier moment, must not do without a person.

-- Tells this database from its copies and its earlier moments. `threefold recover` gives those a new threefold.branch
-- (recover/placement.py). A fail-over, and a recovery of the newest state, change nothing here.
CREATE FUNCTION crm.origin(branch text DEFAULT current_setting('threefold.branch', true)) RETURNS text
    LANGUAGE sql STABLE RETURN concat((pg_control_system()).system_identifier, '/',
                                      (SELECT oid FROM pg_database WHERE datname = current_database()), '/', branch);
ALTER TABLE crm.mail_server
    ADD COLUMN origins text[] NOT NULL DEFAULT ARRAY[crm.origin('')],   -- those in which a sender has seen the queue
    ADD COLUMN on_hold boolean NOT NULL DEFAULT false;                  -- nothing is sent until a person releases it

-- The contacts of erasures that an attacker may have forged (erasing/doubted_erasures.py), and their crm.deletions.
CREATE TABLE crm.doubted_erasures (contact_id uuid PRIMARY KEY, deletion uuid NOT NULL);
CREATE VIEW crm.hidden_records AS
    SELECT record_id, root FROM crm.doubted_erasures d JOIN crm.deletions ON id = deletion
    WHERE NOT EXISTS (SELECT FROM crm.erasures e WHERE e.contact_id = d.contact_id);

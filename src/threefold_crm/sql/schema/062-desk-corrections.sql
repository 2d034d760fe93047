-- The hashes of a customer's fields as the application last sent them, in the order of emergency_desk/corrections.py.
-- A field of the contact with another hash was corrected at the desk. Null once the contact's data is cleared.
ALTER TABLE crm.desk_customers ADD COLUMN sent_hashes uuid[];

-- Returns a record without its corrections. Each field has the value that the last feed wrote into it, or else the one
-- from before its first change. Of equal keys, jsonb_object_agg keeps the last.
CREATE FUNCTION crm.as_last_fed(fields jsonb) RETURNS jsonb LANGUAGE sql STABLE RETURN fields || (
    SELECT coalesce(jsonb_object_agg(key, value -> is_feed::int
                                     ORDER BY is_feed, CASE WHEN is_feed THEN version ELSE -version END), '{}')
    FROM (SELECT version, changes, reason IS NOT DISTINCT FROM 'feed' AS is_feed FROM crm.log
          WHERE record_id = (fields ->> 'id')::uuid AND op = 'update') entries, jsonb_each(changes));

WITH contacts AS MATERIALIZED (
    SELECT crm.as_last_fed(to_jsonb(c)) AS contact FROM crm.contacts c
    JOIN crm.desk_customers k ON k.contact_id = c.id WHERE k.source_id IS NOT NULL
), accounts AS MATERIALIZED (
    SELECT id, crm.as_last_fed(to_jsonb(a)) AS account FROM crm.accounts a WHERE crm.is_fed(id)
)
UPDATE crm.desk_customers SET sent_hashes = ARRAY[
    crm.desk_hash(contact ->> 'full_name'), crm.desk_hash(contact ->> 'email'), crm.desk_hash(contact ->> 'phone'),
    NULL,  -- no feed has sent other phones
    crm.desk_hash(contact ->> 'language'), crm.desk_hash(nullif(account ->> 'name', '(No company)')),
    crm.desk_hash(account ->> 'city'), crm.desk_hash(account ->> 'country')]
FROM contacts LEFT JOIN accounts ON accounts.id = (contact ->> 'account_id')::uuid
WHERE contact_id = (contact ->> 'id')::uuid;

DROP FUNCTION crm.as_last_fed;

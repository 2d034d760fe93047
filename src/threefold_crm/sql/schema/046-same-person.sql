-- The key of 011-merges.sql for a number in any spelling: its last digits depend on no country code or prefix.
DROP INDEX crm.contacts_same_person;
CREATE OR REPLACE FUNCTION crm.person_key(full_name text, phone text) RETURNS bigint LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN hashtextextended(crm.bare(full_name) || E'\n' || right(crm.digits(phone), 7), 0);
CREATE INDEX contacts_same_person ON crm.contacts (crm.person_key(full_name, phone), id)
    WHERE deleted_at IS NULL AND phone <> '';

-- The search for duplicates computes the keys of the other numbers. The condition differs from that of
-- contacts_other_numbers, so that old statistics cannot lead the search for a caller to this index.
CREATE INDEX contacts_with_other_phones ON crm.contacts (id) WHERE deleted_at IS NULL AND cardinality(other_phones) > 0;

-- A contact's telephone numbers after the first, which is `phone`.
ALTER TABLE crm.contacts ADD COLUMN other_phones text[] NOT NULL DEFAULT '{}'
    CHECK (array_position(other_phones, NULL) IS NULL);

-- Two keys for each national number: 's' and its digits, and 'e' and its digits backwards. A prefix search in them
-- finds a number by its start or its end, as the indexes of 032-callers.sql do for `phone`.
CREATE FUNCTION crm.number_keys(phones text[]) RETURNS tsvector LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE COST 20 AS $$
DECLARE
    number text;
    keys   text[] := '{}';
BEGIN
    FOREACH number IN ARRAY phones LOOP
        number := crm.national_number(number);
        keys := keys || ARRAY['s' || number, 'e' || reverse(number)];
    END LOOP;
    RETURN array_to_tsvector(keys);
END $$;
CREATE INDEX contacts_other_numbers ON crm.contacts USING gin (crm.number_keys(other_phones)) WITH (fastupdate = off)
    WHERE deleted_at IS NULL AND other_phones <> '{}';

-- A contact needs no email address: a caller may leave a telephone number only.
ALTER TABLE crm.contacts
    DROP CONSTRAINT contacts_email_check,
    ADD CONSTRAINT contacts_email_check CHECK (email = '' OR email LIKE '%_@_%'),
    ALTER COLUMN email SET DEFAULT '';

-- A telephone number without what depends on its spelling: separators, the country code and leading zeros.
-- model/phone_numbers.py does the same with the number that is searched for.
CREATE FUNCTION crm.national_number(phone text) RETURNS text LANGUAGE sql IMMUTABLE PARALLEL SAFE RETURN
    ltrim(replace(regexp_replace(translate(phone, translate(phone, '0123456789+', ''), ''),
        '^(?:\+|00)(?:[17]|2[07]|3[0-469]|4[013-9]|5[1-8]|6[0-6]|8[1246]|9[0-58]'
        '|(?:2[1-689]|3[578]|42|5[09]|6[7-9]|8[035789]|9[679])[0-9])', ''), '+', ''), '0');

-- Callers are found by the first and by the last digits of their number.
CREATE INDEX contacts_number_start ON crm.contacts ((crm.national_number(phone) COLLATE "C"))
    WHERE deleted_at IS NULL AND phone <> '';
CREATE INDEX contacts_number_end ON crm.contacts ((reverse(crm.national_number(phone)) COLLATE "C"))
    WHERE deleted_at IS NULL AND phone <> '';

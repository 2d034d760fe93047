-- A contact needs no email address: a caller may leave a telephone number only.
ALTER TABLE crm.contacts
    DROP CONSTRAINT contacts_email_check,
    ADD CONSTRAINT contacts_email_check CHECK (email = '' OR email LIKE '%_@_%'),
    ALTER COLUMN email SET DEFAULT '';

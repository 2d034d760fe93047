-- The further addresses of a case (mail_out/copies.py). A row counts only while the case belongs to its customer.
CREATE TABLE crm.mail_copies (
    case_id    uuid NOT NULL,
    contact_id uuid NOT NULL,       -- the customer of the case when the row was written
    address    text NOT NULL,       -- in lower case
    in_cc      boolean NOT NULL,    -- false: only suggested, or removed by an employee
    PRIMARY KEY (case_id, address)
);

-- Each copy of an answer is a message of its own, with the purpose 'copy'.
ALTER TABLE crm.outgoing_mail DROP CONSTRAINT outgoing_mail_interaction_id_key;
CREATE UNIQUE INDEX outgoing_mail_interaction ON crm.outgoing_mail
    (interaction_id, (CASE WHEN purpose = 'copy' THEN to_address ELSE '' END)) WHERE interaction_id IS NOT NULL;

ALTER TABLE crm.incoming_mail
    ADD COLUMN mailer   text NOT NULL DEFAULT '',       -- the address in From, if the sender is taken from Reply-To
    ADD COLUMN reply_to text[],                         -- without the sender; null: not recorded
    ADD COLUMN cc       text[] NOT NULL DEFAULT '{}';   -- To and Cc, without the sender and the CRM's addresses

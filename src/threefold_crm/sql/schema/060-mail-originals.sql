-- From here on, the column raw also keeps the source of a message that is filed. Earlier rows have none.
ALTER TABLE crm.incoming_mail
    ADD COLUMN addresses    text[] NOT NULL DEFAULT '{}',   -- all that raw names; an erasure cannot search encoded bytes
    ADD COLUMN html_digest  bytea,                          -- of the text that was filed, if raw has it as HTML
    ADD COLUMN forwarded_by text NOT NULL DEFAULT '',       -- the employee's address, if the sender is the author
    ADD COLUMN via          text NOT NULL DEFAULT '',       -- the list in From, if the sender is the author that it names
    ADD COLUMN list_name    text NOT NULL DEFAULT '';       -- of list mail that is set aside: what an employee can accept

-- The lists whose mail is filed like that of a person (mail_in/accepted_lists.py).
CREATE TABLE crm.accepted_lists (
    name        text PRIMARY KEY,               -- the List-Id, or an address; in lower case
    accepted_at timestamptz NOT NULL DEFAULT now(),
    accepted_by uuid
);

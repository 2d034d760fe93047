-- Texts that all employees can insert into an answer.
CREATE TABLE crm.saved_replies (
    id      uuid PRIMARY KEY,
    name    text NOT NULL CHECK (name <> ''),
    body    text NOT NULL CHECK (body <> ''),
    version integer NOT NULL DEFAULT 1
);
CREATE UNIQUE INDEX saved_replies_name ON crm.saved_replies (lower(name));

CREATE TABLE crm.signatures (
    user_id uuid PRIMARY KEY,
    body    text NOT NULL
);

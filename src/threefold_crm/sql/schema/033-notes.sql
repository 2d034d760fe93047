-- Notes of employees about an account. They are not interactions, because every interaction has a contact.
CREATE TABLE crm.notes (
    id          uuid PRIMARY KEY,
    account_id  uuid NOT NULL REFERENCES crm.accounts,
    body        text NOT NULL CHECK (body <> ''),
    version     integer NOT NULL DEFAULT 1 CHECK (version > 0),
    created_at  timestamptz NOT NULL DEFAULT now(),
    created_by  uuid DEFAULT crm.acting('user'),
    created_on  uuid DEFAULT crm.acting('device'),
    updated_at  timestamptz NOT NULL DEFAULT now(),
    updated_by  uuid DEFAULT crm.acting('user'),
    updated_on  uuid DEFAULT crm.acting('device'),
    deleted_at  timestamptz
);
CREATE INDEX notes_account ON crm.notes (account_id, created_at, id);
CREATE INDEX notes_created ON crm.notes (created_at, id) WHERE deleted_at IS NULL;
CREATE INDEX notes_bin ON crm.notes (deleted_at, id) WHERE deleted_at IS NOT NULL;
CALL crm.log_table('notes');

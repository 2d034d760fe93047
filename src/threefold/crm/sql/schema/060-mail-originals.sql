-- From here on, the column raw also keeps the source of a message that is filed. Earlier rows have none.
ALTER TABLE crm.incoming_mail
    ADD COLUMN addresses    text[] NOT NULL DEFAULT '{}',   -- all that raw names; an erasure cannot search encoded bytes
    ADD COLUMN html_digest  bytea,                          -- of the text that was filed, if raw has it as HTML
    ADD COLUMN forwarded_by text NOT NULL DEFAULT '',       -- the employee's address, if the sender is the author
    ADD COLUMN via          text NOT NULL DEFAULT '',       -- the list in From, if the sender is the author that it names
    ADD COLUMN list_name    text NOT NULL DEFAULT '';       -- of list mail that is set aside: what an employee can accept

-- An edit of a text or the deletion of a file may remove a secret, so it drops the source that still has it.
-- `message`: the interaction, or null for the first message. `made_at`: when the text or the file was created. The files
-- of a first message and the note of a forward are created together with their case, which may since have been merged.
CREATE FUNCTION crm.drop_mail_source(case_id uuid, message uuid, made_at timestamptz) RETURNS void LANGUAGE sql AS $$
    UPDATE crm.incoming_mail SET raw = NULL, addresses = '{}', html_digest = NULL
    WHERE raw IS NOT NULL AND id IN (
        SELECT id FROM crm.incoming_mail WHERE interaction_id = message AND outcome IN ('answer', 'note')
        UNION ALL
        SELECT m.id FROM crm.incoming_mail m JOIN crm.queries q ON q.id = m.record_id
        WHERE m.outcome = 'issue' AND q.created_at = made_at AND q.id IN (
            WITH RECURSIVE cases (id) AS (
                SELECT case_id UNION SELECT dropped_id FROM crm.merges JOIN cases ON kept_id = cases.id
            ) TABLE cases))
$$;
CREATE FUNCTION crm.mail_edited() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_TABLE_NAME = 'attachments' THEN
        PERFORM crm.drop_mail_source(OLD.record_id, OLD.interaction_id, OLD.created_at);
    ELSIF regexp_replace(OLD.body, '\s+', '', 'g') = regexp_replace(NEW.body, '\s+', '', 'g') THEN
        NULL;  -- a form changes the line ends
    ELSIF TG_TABLE_NAME = 'interactions' THEN
        PERFORM crm.drop_mail_source(OLD.query_id, OLD.id, OLD.created_at);
    ELSE
        PERFORM crm.drop_mail_source(OLD.id, NULL, OLD.created_at);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER mail_edited AFTER UPDATE OF body ON crm.queries FOR EACH ROW
    WHEN (OLD.body <> NEW.body) EXECUTE FUNCTION crm.mail_edited();
CREATE TRIGGER mail_edited AFTER UPDATE OF body ON crm.interactions FOR EACH ROW
    WHEN (OLD.body <> NEW.body) EXECUTE FUNCTION crm.mail_edited();
CREATE TRIGGER mail_edited AFTER UPDATE OF deleted_at ON crm.attachments FOR EACH ROW
    WHEN (OLD.deleted_at IS NULL AND NEW.deleted_at IS NOT NULL) EXECUTE FUNCTION crm.mail_edited();

-- The lists whose mail is filed like that of a person (mail_in/accepted_lists.py).
CREATE TABLE crm.accepted_lists (
    name        text PRIMARY KEY,               -- the List-Id, or an address; in lower case
    accepted_at timestamptz NOT NULL DEFAULT now(),
    accepted_by uuid
);

-- Rules that hold for every page, the API, imports and undos alike.

-- Ends the merges whose dropped record has left the recycle bin: those of one record, or all for null. Each value that
-- the merge has set returns, unless it has changed since. So the record gets its issues, files and login back.
CREATE FUNCTION crm.end_merges(restored uuid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    ended   crm.merges;
    holders text[];
    edit    jsonb;
    field   text;
BEGIN
    FOR ended IN
        SELECT * FROM crm.merges m
        WHERE undone_at IS NULL AND kind IN ('contacts', 'accounts') AND (restored IS NULL OR dropped_id = restored)
          AND EXISTS (SELECT FROM crm.log l WHERE record_id = dropped_id AND changes -> 'deleted_at' -> 1 = 'null'
                      AND l.version > (SELECT max(version) FROM crm.log WHERE record_id = dropped_id AND at = m.at))
        ORDER BY at DESC FOR UPDATE
    LOOP
        UPDATE crm.merges SET undone_at = now(), undone_by = crm.acting('user') WHERE id = ended.id;
        CONTINUE WHEN EXISTS (SELECT FROM crm.merges WHERE dropped_id = ended.dropped_id AND undone_at IS NULL
                              AND at > ended.at);  -- it was merged again
        WITH RECURSIVE chain (id) AS (
            SELECT ended.kept_id UNION SELECT kept_id FROM crm.merges JOIN chain ON dropped_id = chain.id
                                       WHERE undone_at IS NULL)
        SELECT array_agg(id) INTO holders FROM chain;
        FOR edit, field IN
            SELECT e, f FROM jsonb_array_elements(ended.edits) WITH ORDINALITY AS x (e, n), jsonb_object_keys(e -> 'old') f
            ORDER BY n DESC
        LOOP
            CONTINUE WHEN field = 'do_not_contact' AND EXISTS (
                SELECT FROM crm.contacts WHERE id = ended.kept_id AND do_not_contact_source = 'customer');
            BEGIN
                EXECUTE format(
                    'UPDATE crm.%1$I t SET %2$I = o.%2$I FROM jsonb_populate_record(NULL::crm.%1$I, $1 -> ''old'') o,'
                    ' jsonb_populate_record(NULL::crm.%1$I, $1 -> ''new'') n'
                    ' WHERE t.id = ANY (ARRAY(SELECT jsonb_array_elements_text($1 -> ''ids'')::uuid))'
                    ' AND (t.%2$I IS NOT DISTINCT FROM n.%2$I OR t.%2$I::text = ANY ($2))', edit ->> 'kind', field)
                    USING edit, holders;
            EXCEPTION WHEN unique_violation THEN  -- it has got the same tag again
            END;
        END LOOP;
    END LOOP;
END $$;
SELECT crm.end_merges(NULL);

-- A customer's login follows the name and the address of the contact, unless another user has that address. This waits
-- for the commit, because the undo of a merge changes a contact before it moves the logins.
CREATE FUNCTION crm.follow_contact() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE crm.users SET full_name = NEW.full_name
    WHERE contact_id = NEW.id AND deleted_at IS NULL AND NEW.full_name NOT IN (OLD.full_name, full_name);
    IF NEW.email NOT IN (OLD.email, '') AND NEW.email NOT LIKE '%@invalid.example' THEN
        UPDATE crm.users SET email = NEW.email
        WHERE id = (SELECT id FROM crm.users WHERE contact_id = NEW.id AND deleted_at IS NULL
                    ORDER BY email <> OLD.email, id LIMIT 1)
          AND NOT EXISTS (SELECT FROM crm.users WHERE lower(email) = lower(NEW.email) AND deleted_at IS NULL);
    END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER login_follows AFTER UPDATE ON crm.contacts INITIALLY DEFERRED FOR EACH ROW
    WHEN ((NEW.full_name, NEW.email) <> (OLD.full_name, OLD.email)) EXECUTE FUNCTION crm.follow_contact();

CREATE FUNCTION crm.keep_login_off() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF (SELECT NOT bool_or(active) FROM crm.users WHERE contact_id = NEW.contact_id) THEN
        RAISE EXCEPTION 'the login of this customer is deactivated'
            USING ERRCODE = 'check_violation', CONSTRAINT = 'login_off';
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER login_off BEFORE INSERT ON crm.users FOR EACH ROW WHEN (NEW.active AND NEW.contact_id IS NOT NULL)
    EXECUTE FUNCTION crm.keep_login_off();

-- The lock keeps two administrators from removing each other at once. The database's owner, in psql, has no crm.user.
CREATE FUNCTION crm.keep_administrator() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('threefold first administrator'));
    IF OLD.id = crm.acting('user')
       OR NOT EXISTS (SELECT FROM crm.users WHERE role = 'administrator' AND active AND deleted_at IS NULL) THEN
        RAISE EXCEPTION 'administrators cannot remove their own rights, or those of the last one'
            USING ERRCODE = 'check_violation', CONSTRAINT = 'administrator_stays';
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER administrator_stays AFTER UPDATE ON crm.users FOR EACH ROW
    WHEN (OLD.role = 'administrator' AND OLD.active AND OLD.deleted_at IS NULL
          AND NOT (NEW.role = 'administrator' AND NEW.active AND NEW.deleted_at IS NULL)
          AND current_setting('crm.user', true) IS NOT NULL)
    EXECUTE FUNCTION crm.keep_administrator();

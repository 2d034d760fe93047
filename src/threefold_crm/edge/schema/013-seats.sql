-- An extra seat (crm.plan_seats) is used by another person each time. When it is locked or unlocked, everything by
-- which the previous person signed in ends, in the same transaction.
CREATE FUNCTION edge.reset_seat() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    -- Invitations first: this waits for a running enrolment, so the next statements see its device and session.
    UPDATE edge.invitations SET withdrawn_at = now()
        WHERE user_id = OLD.user_id AND used_at IS NULL AND withdrawn_at IS NULL;
    UPDATE edge.devices SET revoked_at = now(), revoked_by = crm.acting('user')
        WHERE user_id = OLD.user_id AND revoked_at IS NULL;
    UPDATE edge.sessions SET ended_at = now() WHERE user_id = OLD.user_id AND ended_at IS NULL;
    DELETE FROM edge.passkeys WHERE user_id = OLD.user_id;
    DELETE FROM edge.passwords WHERE user_id = OLD.user_id;
    IF NEW.incident_id IS NULL THEN
        INSERT INTO edge.audit (what, user_id, device_id, kind, record_id)
        VALUES ('person-revoked', crm.acting('user'), crm.acting('device'), 'users', OLD.user_id);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER seat_reset AFTER UPDATE ON crm.plan_seats FOR EACH ROW
    WHEN (NEW.incident_id IS DISTINCT FROM OLD.incident_id) EXECUTE FUNCTION edge.reset_seat();

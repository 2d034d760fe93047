-- What an emergency desk needs to enrol a device again whose browser has deleted its key (reenrolment.py).
ALTER TABLE edge.devices
    ADD COLUMN cookie_hash bytea UNIQUE,    -- SHA-256 of the device's cookie; only a desk sets one
    ADD COLUMN cookie_set_at timestamptz;   -- NULL: the device is older than this migration, and has not signed in since
ALTER TABLE edge.devices ALTER COLUMN cookie_set_at SET DEFAULT now();

-- The device on which the passkey was added. NULL: the passkey is older than this migration.
ALTER TABLE edge.passkeys ADD COLUMN device_id uuid;

-- The passkeys that enrol a device without its cookie: those that cannot be on a revoked device.
-- A device can add a passkey while its revocation is being committed, so the times alone do not decide.
CREATE VIEW edge.enrolling_passkeys AS
    SELECT p.id, p.user_id FROM edge.passkeys p WHERE NOT EXISTS (
        SELECT FROM edge.devices d WHERE d.user_id = p.user_id AND d.revoked_at IS NOT NULL
            AND (d.revoked_at >= p.created_at OR d.id = p.device_id));

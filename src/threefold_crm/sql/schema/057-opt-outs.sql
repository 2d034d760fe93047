-- A contact has three opt-outs, each with its source (model/opt_outs.py). Only do_not_contact stops a notice about the
-- service. An opt-out from before this migration has no source, so that no undo of an import removes it.
ALTER TABLE crm.contacts
    ADD COLUMN no_advertising boolean NOT NULL DEFAULT false,
    ADD COLUMN no_calls boolean NOT NULL DEFAULT false,
    ADD COLUMN do_not_contact_source text,
    ADD COLUMN no_advertising_source text,
    ADD COLUMN no_calls_source text;

-- A source ends with its opt-out. A new opt-out that names no source comes from the employee who is signed in.
CREATE FUNCTION crm.opt_out_source(is_set boolean, was_set boolean, source text) RETURNS text LANGUAGE sql STABLE RETURN
    CASE WHEN NOT is_set THEN NULL
         WHEN was_set OR crm.acting('user') IS NULL THEN source
         ELSE coalesce(source, 'employee') END;

CREATE FUNCTION crm.keep_opt_out_sources() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.do_not_contact_source := crm.opt_out_source(NEW.do_not_contact, OLD.do_not_contact, NEW.do_not_contact_source);
    NEW.no_advertising_source := crm.opt_out_source(NEW.no_advertising, OLD.no_advertising, NEW.no_advertising_source);
    NEW.no_calls_source := crm.opt_out_source(NEW.no_calls, OLD.no_calls, NEW.no_calls_source);
    RETURN NEW;
END $$;
CREATE TRIGGER opt_out_sources BEFORE INSERT OR UPDATE ON crm.contacts FOR EACH ROW
    WHEN (NEW.do_not_contact OR NEW.no_advertising OR NEW.no_calls
          OR num_nonnulls(NEW.do_not_contact_source, NEW.no_advertising_source, NEW.no_calls_source) > 0)
    EXECUTE FUNCTION crm.keep_opt_out_sources();

"""What every group may use: errors, the clock, keys, LSNs, the log of a process, and text.

Read five modules first, because nearly all other code uses them. `errors.py` has the error classes and their exit
codes, `clock.py` is the only source of time and randomness, and `report.py` logs events. `lsn.py` is a position in the
WAL, and `majority.py` says why two of three stores are enough. The other modules are small tools, by subject:

- Keys: `keys.py` derives subkeys and encrypts, and `sealed_document.py` applies that to objects in the stores.
  `keyfile.py` is the key file, and `wrapped_keys.py` its copy in the stores, which `passphrases.py` or `shares.py`
  unlocks. `secret_file.py` and `hardening.py` protect secrets on disk and in memory.
- Local files: `atomic_file.py`, `folders.py`, `file_lock.py`, and `bulk_file.py` for large files.
- The network: `http_client.py`, `tcp.py`, `tls.py`, `resolver.py`, `loopback.py` and `deadline.py`. `sigv4.py` and
  `frames.py` are protocols of the stores, `webhook.py` signs webhooks, and `oauth.py` and `mail_login.py` log in to a
  mail server.
- Text from users: `text_file.py`, `toml_text.py`, `durations.py`, `time_text.py`, `zones.py`, and the rates in
  `rate_limit.py`.
- Output: `words.py`, `json_value.py`, `sql_text.py`, `progress.py` and `metrics.py`. `hints.py` and `user_shell.py`
  complete the commands in messages.
- The process: `event_loop.py`, `tasks.py`, `threads.py`, `start_order.py` and `restart_policy.py` run its work.
  `cores.py`, `memory.py`, `cgroups.py`, `malloc.py`, `lean_import.py`, `open_files.py`,
  `run_queue.py` and `machine_id.py` concern its machine.
- Versions: `version.py` is that of this build, `features.py` lists the formats that earlier builds lack, and
  `postgres_versions.py` the supported versions of PostgreSQL.
"""

# Start on each host the services that belong there. See docs/howto/run-as-a-service.md.
#
# The host folders, which belong to user 10001:
#   THREEFOLD_DIR          for up, files, console and recover: the folder of `threefold init --database`
#                          for protect and crm: threefold.toml, its file: secrets, the writable folders spool and crm
#   THREEFOLD_STORAGE_DIR  for storage: credentials, cert.pem and key.pem; the data is in the volume storage
#   THREEFOLD_RECOVERED    for recover: it receives the database, in the folder data
# The volume guard has what the guard must know after a restart: never remove it while the primary exists.
# THREEFOLD_FILES has the application's files. They keep their path, and must be readable for user 10001 (group_add).
name: threefold

x-threefold: &threefold
  build:
    context: .
    dockerfile: Containerfile
    args:
      BASE: ${THREEFOLD_BASE:-debian:bookworm-slim}  # postgres:17-bookworm adds the programs of PostgreSQL 17
      LOCALES: ${THREEFOLD_LOCALES:-en_US.UTF-8}  # those of the databases, separated by spaces
  hostname: ${THREEFOLD_HOST:-threefold}  # its name in `status` and `upgrade check`; give each host its own
  restart: unless-stopped
  stop_grace_period: 40s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-health: &health
  interval: 30s
  timeout: 5s
  start_period: 1m

x-guard: &guard
  THREEFOLD_SYSTEM__GUARD_DIR: /var/lib/threefold-guard

services:
  # Lets commits go on after [system] max_wait, also while `up` or `protect` is down. Without that setting it only waits.
  guard:
    <<: *threefold
    command: [guard]
    environment: *guard
    volumes:
      - ${THREEFOLD_DIR:-/etc/threefold/crm}:/etc/threefold:ro
      - guard:/var/lib/threefold-guard

  # Everything for an existing database in one container: `threefold up` on the folder of `threefold init --database`.
  up:
    <<: *threefold
    profiles: [up]
    command: [up, /etc/threefold, --json]
    depends_on: [guard]
    environment:
      <<: *guard
      THREEFOLD_UP_GUARD: "0"  # a guard in this container would end with it
      TMPDIR: /var/lib/threefold  # a drill needs room for a copy of the database
    volumes:
      - guard:/var/lib/threefold-guard
      - ${THREEFOLD_DIR:-/etc/threefold/crm}:/etc/threefold
      - ${THREEFOLD_FILES:-/srv/files}:${THREEFOLD_FILES:-/srv/files}:ro,rslave
      - work:/var/lib/threefold
    ports: ["127.0.0.1:${THREEFOLD_CONSOLE_PORT:-}:8085"]  # its console, if [console] has TLS; default: a free port
    healthcheck:
      <<: *health
      test: [CMD, curl, -fsS, --noproxy, 127.0.0.1, "http://127.0.0.1:9780/readyz"]

  # The files agent alone, on the application's host.
  files:
    <<: *threefold
    profiles: [files]
    command: [files, run]
    environment:
      TMPDIR: /var/lib/threefold
    volumes:
      - ${THREEFOLD_DIR:-/etc/threefold/crm}:/etc/threefold:ro
      - ${THREEFOLD_FILES:-/srv/files}:${THREEFOLD_FILES:-/srv/files}:ro,rslave
      - work:/var/lib/threefold

  protect:
    <<: *threefold
    command: [protect, --wait, --metrics-listen, "0.0.0.0:9780"]
    depends_on: [guard]
    environment: *guard
    volumes:
      - guard:/var/lib/threefold-guard
      - ${THREEFOLD_DIR:-/etc/threefold/crm}:/etc/threefold:ro
      - ${THREEFOLD_DIR:-/etc/threefold/crm}/spool:/etc/threefold/spool
    ports: ["127.0.0.1:9780:9780"]
    healthcheck:
      <<: *health
      test: [CMD, curl, -fsS, --noproxy, 127.0.0.1, "http://127.0.0.1:9780/readyz"]

  crm:
    <<: *threefold
    command: [crm, serve, --listen, "0.0.0.0:8080", --metrics-listen, "0.0.0.0:9784"]
    volumes:
      - ${THREEFOLD_DIR:-/etc/threefold/crm}:/etc/threefold:ro
      - ${THREEFOLD_DIR:-/etc/threefold/crm}/crm:/etc/threefold/crm  # the erasure ledger
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:9784:9784"]  # for a proxy with TLS on this host
    healthcheck:
      <<: *health
      test: [CMD, curl, -fsS, --noproxy, 127.0.0.1, "http://127.0.0.1:9784/readyz"]

  # In the host's network, so that its loopback address and the ports of its copies are the host's.
  console:
    <<: *threefold
    profiles: [console]
    command: [console]
    network_mode: host
    environment:
      <<: *guard
      TMPDIR: /var/lib/threefold
    volumes:
      - guard:/var/lib/threefold-guard
      - ${THREEFOLD_DIR:-/etc/threefold/crm}:/etc/threefold  # drills and undos write their records there
      - console:/var/lib/threefold

  # After a disaster: the database goes to THREEFOLD_RECOVERED/data, and the files to their empty folder.
  # Run that folder with the lost database's image: another one can sort text differently, and then misses rows.
  recover:
    <<: *threefold
    profiles: [recover]
    command: [recover, --into, /recovered/data, --production, --for-other-machine]
    restart: "no"
    user: root  # to restore the owners
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID]
    volumes:
      - ${THREEFOLD_DIR:-/etc/threefold/crm}:/etc/threefold
      - ${THREEFOLD_FILES:-/srv/files}:${THREEFOLD_FILES:-/srv/files}
      - ${THREEFOLD_RECOVERED:-/srv/recovered}:/recovered

  # One of the three stores. It has a folder of its own, because it must not see the master key.
  storage:
    <<: *threefold
    command:
      - storage
      - serve
      - --data=/var/lib/threefold/data
      - --listen=0.0.0.0:9101
      - --credentials=/etc/threefold/credentials
      - --tls-cert=/etc/threefold/cert.pem
      - --tls-key=/etc/threefold/key.pem
      - --metrics-listen=0.0.0.0:9783
    volumes:
      - ${THREEFOLD_STORAGE_DIR:-/etc/threefold/storage}:/etc/threefold:ro
      - storage:/var/lib/threefold
    ports: ["9101:9101", "127.0.0.1:9783:9783"]
    healthcheck:
      <<: *health
      test: [CMD, curl, -fsS, --noproxy, 127.0.0.1, "http://127.0.0.1:9783/readyz"]

volumes:
  console:
  guard:
  storage:
  work:

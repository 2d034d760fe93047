"""The image, the compose file, the units and the chart in real containers.

- The units, under systemd: `install`, the user, the read-only file system, `kill -9` of `protect`, `files` and
  `stores`, the watchdog, a boot, all four jobs from their timers, and `uninstall`.
- The README, under systemd and from a home folder: a reboot, stores that are cut off during uploads, each process
  killed and frozen, and a recovery, with and without a limit on the wait. Also the hand-over from a running `up`, a
  restart, leaving, and the included CRM as a service.
- The image, built by Podman and run by podman-compose 1.0: every service but the console. A PostgreSQL container and
  its files are destroyed during commits, and recovered without loss. Drills and recoveries run for PostgreSQL 15 to 18.
  The base images come from `debootstrap`, with PostgreSQL from Debian and conda-forge.
- Another machine, which shares only the stores with a destroyed one, and has other user numbers and another sort order:
  the recovery sheet as it is printed, a reboot, every confirmed file and row, `pg_amcheck`, and the protection.
- The tutorial's five pages, typed on a terminal, with the Debian package, two OpenSSH servers and MinIO: each command
  and its output, the alerts on the phone, and the recovery after the loss of the server and a store.
- Redmine under load, on a bucket and two OpenSSH servers behind ufw's limit: a store reboots, the site and a store are
  lost, the store is replaced, the old machine boots, and the new site is lost too. Every confirmed attachment returns.
- The real Odoo on the tutorial's stores, after ransomware: the site's keys overwrite and delete the copies, fill a
  disk, and forge a succession, a key and settings. docs/howto/survive-an-attack.md then brings every row and
  attachment back, also without one store, and protects them with new keys.
- docs/howto/docker-compose.md, with stand-ins for the official images: an Alpine database and its volume of files are
  protected, drilled, lost with a store, and recovered. Then the database changes to Debian's image.
- An upgrade: the package of 0.4.0 follows its own tutorial, and is upgraded by the changelog's steps during commits and
  uploads. A new machine then recovers every confirmed file and row from two stores. `-s` shows the longest waits.
- The chart: the control plane separates the DRaaS servers, and refuses to evict both. The pods protect a PostgreSQL
  with CloudNativePG's settings, run all four jobs, serve metrics, and survive a killed leader and an outage of all
  stores. A recovery has every confirmed commit.

Without a container, a test program runs the units with a full disk, absent stores and DNS, and a promoted PostgreSQL.
tests/host/systemd/test_installation.py follows the guide in a clean Debian root directory, from a wheel and from a git
URL.
"""

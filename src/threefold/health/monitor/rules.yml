# Alert rules for Threefold. They expect the scrape job to be named "threefold".
#
# A metric that is unknown is absent. The "or" of an expression keeps a firing alert until its metric is known
# again, so that a dead process resolves nothing.
groups:
  - name: threefold
    rules:
      - record: threefold:firing
        expr: |
          max without (alertname, alertstate, severity) (
            label_replace(ALERTS{alertname=~"Threefold.+", alertstate="firing"}, "alert", "$1", "alertname", "Threefold(.+)")
          )
      # Without the alerts of a removed target, or of a system that was removed an hour ago.
      - record: threefold:held
        expr: |
          threefold:firing and on (instance) up{job="threefold"}
          or threefold:firing{instance=""} and on (system) last_over_time(threefold_protected[1h])
          or threefold:firing{instance=""} and on () up{job="threefold"} == 0

      - alert: ThreefoldNotScraped
        expr: absent(up{job="threefold"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Prometheus has no target in the job "threefold"'
          description: 'Check the scrape configuration and the folder of THREEFOLD_METRICS_TARGETS.'

      - alert: ThreefoldProcessDown
        expr: up{job="threefold"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          description: 'Start the process. If it was removed on purpose, delete its target file.'

      - alert: ThreefoldUnprotected
        expr: |
          max by (system) (threefold_protection_state{state="unprotected"}) == 1
          or max by (system) (threefold:held{alert="Unprotected"})
            unless on (system) threefold_protection_state{state=~"protected|degraded"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.system }}: saves wait, or are confirmed without the stores, or a check has a critical finding'
          description: 'For the reason and the remedy, run: threefold status'

      # The second part keeps it pending while the state alternates with "unprotected" and neither state lasts.
      - alert: ThreefoldProtectionUnknown
        expr: |
          min by (system) (threefold_protection_state{state="unknown"}) == 1
          or max by (system) (ALERTS{alertname="ThreefoldProtectionUnknown", alertstate="pending"})
            and on (system) threefold_protection_state{state="unprotected"} == 1
            unless on (system) threefold:firing{alert="Unprotected"}
          or max by (system) (threefold:held{alert="ProtectionUnknown"})
            unless on (system) threefold_protection_state{state=~"protected|degraded"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.system }}: the protection is unknown'
          description: 'The primary or the stores do not answer, or the system cannot start. Run: threefold status'

      # The count of a loss changes its labels. The third part keeps the alert until the one with the new labels fires.
      - alert: ThreefoldCommitsLost
        expr: |
          max by (system, loss, transactions, period, tables, remedy) (threefold_loss_info) == 1
          or max by (system, loss, transactions, period, tables, remedy) (threefold:held{alert="CommitsLost"})
            unless on (system) threefold_losses_undecided
          or max by (system, loss, transactions, period, tables, remedy) (threefold:held{alert="CommitsLost"})
            and on (system, loss) (
              threefold_loss_info
              unless on (system, loss, transactions, period, tables, remedy) threefold:firing{alert="CommitsLost"}
            )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.system }}: a new primary lacks {{ $labels.transactions }} transactions'
          description: 'Written {{ $labels.period }}, in {{ $labels.tables }}. {{ $labels.remedy }}'

      - alert: ThreefoldSeveralPrimaries
        expr: |
          max by (system, servers) (threefold_writable_servers) > 1
          or max by (system, servers) (threefold:held{alert="SeveralPrimaries"})
            unless on (system) threefold_writable_servers
            unless on (system) threefold_protected == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.system }}: several servers accept writes: {{ $labels.servers }}'
          description: 'Stop PostgreSQL on all but the leader of the cluster. Run: threefold status'

      - alert: ThreefoldStoreDown
        expr: |
          min by (system, store) (threefold_store_up) == 0
          or max by (system, store) (threefold:held{alert="StoreDown"})
            unless on (system) threefold_store_up
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: store {{ $labels.store }} does not count for saves'
          description: 'One more failure stops saves. Run: threefold store status'

      - alert: ThreefoldStoreBehind
        expr: |
          max by (system, store) (threefold_store_behind_bytes) > 64 * 2^20
          or max by (system, store) (threefold:held{alert="StoreBehind"})
            unless on (system) (threefold_store_behind_bytes unless on (system) (threefold_store_up unless on (system, store) threefold_store_behind_bytes))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: store {{ $labels.store }} lacks more than 64 MiB of the log'
          description: 'Check the bandwidth to the store. Run: threefold store status'

      - alert: ThreefoldCommitsSlow
        expr: |
          histogram_quantile(0.9, sum by (system, le) (rate(threefold_commit_wait_seconds_bucket[5m]))) > 0.5
          or max by (system) (threefold:held{alert="CommitsSlow"})
            unless on (system) (rate(threefold_commit_wait_seconds_count[5m]) and threefold_unsettled_age_seconds < 0.5)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: a tenth of the WAL waits more than 0.5 s for the stores'
          description: 'The line is full, or at least two stores are slow. Run: threefold status'

      - alert: ThreefoldSlotRetainsWal
        expr: |
          max by (system) (threefold_slot_retained_bytes) > 2^30
          or max by (system) (threefold:held{alert="SlotRetainsWal"})
            unless on (system) threefold_slot_retained_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: the replication slot keeps more than 1 GiB of WAL'
          description: 'The disk of the primary fills until the stores have this WAL. Run: threefold status'

      - alert: ThreefoldSnapshotOverdue
        expr: |
          min by (system) (threefold_snapshot_age_seconds) > (max by (system) (threefold_snapshot_max_age_seconds) > 0)
          or max by (system) (threefold:held{alert="SnapshotOverdue"})
            unless on (system) threefold_snapshot_age_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: a snapshot is overdue'
          description: 'Run: threefold snapshot'

      - alert: ThreefoldScrubOverdue
        expr: |
          min by (system) (threefold_scrub_age_seconds) > (max by (system) (threefold_scrub_max_age_seconds) > 0)
          or max by (system) (threefold:held{alert="ScrubOverdue"})
            unless on (system) threefold_scrub_age_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: a scrub is overdue'
          description: 'Run: threefold store scrub'

      - alert: ThreefoldDrillOverdue
        expr: |
          min by (system) (threefold_drill_age_seconds) > (max by (system) (threefold_drill_max_age_seconds) > 0)
          or max by (system) (threefold:held{alert="DrillOverdue"})
            unless on (system) threefold_drill_age_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: a drill is overdue'
          description: 'Run: threefold drill run'

      - alert: ThreefoldDrillFailed
        expr: |
          max by (system) (threefold_drill_failed) > 0
          or max by (system) (threefold:held{alert="DrillFailed"}) unless on (system) threefold_drill_failed
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: a drill failed'
          description: 'For the step and the reason, run: threefold drill list'

      - alert: ThreefoldUpgradeUnfinished
        expr: |
          max by (system) (threefold_upgrade_age_seconds) > (max by (system) (threefold_upgrade_max_age_seconds) > 0)
          or max by (system) (threefold:held{alert="UpgradeUnfinished"})
            unless on (system) threefold_upgrade_age_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: an unfinished upgrade of PostgreSQL pauses fail-over'
          description: 'For the remaining steps, run: threefold upgrade check'

      - alert: ThreefoldAlertsUndelivered
        expr: |
          max by (system, instance) (threefold_alert_receivers_failing) > 0
          or max by (system, instance) (threefold:held{alert="AlertsUndelivered"})
            unless on (system, instance) threefold_alert_receivers_failing
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: a receiver of [alerts] does not accept messages'
          description: 'Run: threefold alerts test'

      - alert: ThreefoldStandbyNotReady
        expr: |
          max by (system, instance) (threefold_standby_ready) == 0
          or max by (system, instance) (threefold:held{alert="StandbyNotReady"})
            unless on (system, instance) threefold_standby_ready
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: the standby of {{ $labels.instance }} cannot take over'
          description: 'Run: threefold status'

      - alert: ThreefoldWatcherBehind
        expr: |
          max by (system, instance) (threefold_watcher_up) == 0
          or max by (system, instance) (threefold:held{alert="WatcherBehind"})
            unless on (system, instance) threefold_watcher_up
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: mass changes are not detected'
          description: 'Run: threefold status'

      - alert: ThreefoldSourceNotFollowed
        expr: |
          max by (system, instance) (threefold_source_up) == 0
          or max by (system, instance) (threefold:held{alert="SourceNotFollowed"})
            unless on (system, instance) threefold_source_up
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.system }}: the copy does not follow the managed PostgreSQL'
          description: 'Run: threefold source status'

      - alert: ThreefoldFilesAgentDown
        expr: |
          max by (system, standby) (threefold_files_agent_up) == 0
          or max by (system, standby) (threefold:held{alert="FilesAgentDown"})
            unless on (system) threefold_files_agent_up
            unless on (system) (threefold_leader == 1 unless on (system) threefold_files_protected)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.system }}: the files agent {{ $labels.standby }} is not connected'
          description: 'Saves wait, or new files are not protected. On the host with the files, run: threefold files run'

      # It is held while no process leads, and while the leader has the set without its faults.
      - alert: ThreefoldFilesFault
        expr: |
          max by (system, set, kind) (threefold_files_fault) == 1
          or max by (system, set, kind) (threefold:held{alert="FilesFault"})
            unless on (system, set, kind) threefold_files_fault
            unless on (system, set, kind) (
              threefold:held{alert="FilesFault"} and on (system) threefold_leader == 1
              unless on (system, set) threefold_files_protected
            )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: files {{ $labels.set }}: {{ $labels.kind }}'
          description: 'For the files and the remedy, run: threefold status'

      # The findings without a rule of their own. It is held until a leader has had the time for its checks.
      - alert: ThreefoldFinding
        expr: |
          max by (system, id) (
            threefold_finding{
              id!~"(commit-wait|leader|primary|spool|stores?|store-replacement|loss|loss-unknown|writable-servers)(/.*)?",
              id!~"(snapshot|snapshot-pending|scrub|drill|drill-failed|upgrade|alerts|standby|source|source-lag|files|files-agent)(/.*)?"
            } and on (system, instance) threefold_leader == 1
          )
          or max by (system, id) (threefold:held{alert="Finding"})
            unless on (system) (min_over_time(threefold_leader[5m]) == 1 and threefold_leader offset 2m and threefold_leader)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.system }}: the leader has the finding {{ $labels.id }}'
          description: 'For the cause and the remedy, run: threefold status'

      - alert: ThreefoldStorageLow
        expr: |
          min by (instance) ((threefold_storage_free_bytes - threefold_storage_min_free_bytes) / threefold_storage_size_bytes) < 0.1
          or max by (instance) (threefold:held{alert="StorageLow"})
            unless on (instance) threefold_storage_free_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has less than 10 % of its disk left'
          description: 'Enlarge the disk, or run: threefold prune'

      - alert: ThreefoldCrmWithoutPrimary
        expr: |
          max by (system, instance) (threefold_crm_database_writable) == 0
          or max by (system, instance) (threefold:held{alert="CrmWithoutPrimary"})
            unless on (system, instance) threefold_crm_database_writable
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'the CRM {{ $labels.instance }} has no database that accepts writes'
          description: 'Run: threefold status'

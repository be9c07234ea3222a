# Alert rules for Prometheus. Name the scrape job `star`, and give each cluster its own name.
# Every server reports the whole cluster. The rules take the best report, so that one isolated server does not signal an outage.
groups:
  - name: star
    rules:
      - alert: StarServerDown
        expr: >-
          max by (cluster, server) (star_cluster_server_up) == 0
          unless on (cluster, server) star_cluster_server_maintenance == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} is down
          description: Restart it, or run `star server remove {{ $labels.server }}` if it is lost.

      # An isolated server reports that it is up, and that all others are down.
      - alert: StarServerUnreachable
        expr: 0 < avg by (cluster, server) (star_cluster_server_up) < 0.5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} runs, but most servers cannot reach it
          description: Check DNS, the firewall and its key folder. `star status` names the cause.

      - alert: StarServerWithoutLease
        expr: min by (cluster, server) (star_lease_remaining_seconds) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} serves nothing, because it holds no lease
          description: Check its network to the voters. `star status` names the cause.

      - alert: StarServerSlow
        expr: max by (cluster, server) (star_cluster_server_slow + star_cluster_server_demoted) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} delays writes, or is demoted for that
          description: Check its CPU load, its disk and its network. `star status` says whether writes still wait for it.

      # A drained server has no star_cluster_server_up. A spare server does not degrade the cluster.
      - alert: StarServerWithoutStars
        expr: >-
          sum by (cluster, server) (star_stars_served) == 0
          and min by (cluster, server) (star_lease_remaining_seconds) > 0
          and sum by (cluster, server) (rate(star_catch_up_objects_total[1m])) == 0
          and on (cluster, server) star_cluster_server_up
          unless on (cluster, server) star_server_witness == 1
          unless on (cluster, server) star_cluster_server_demoted == 1
          unless on (cluster) star_cluster_health{level="ok"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} runs, but serves no star and copies none
          description: Check its links to the other servers, and its disk. `star status` names the cause.

      - alert: StarLinkDown
        expr: max by (cluster) (star_cluster_servers_with_broken_links) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Some servers of {{ $labels.cluster }} run, but cannot reach each other
          description: Check DNS and the firewall. `star status` names the servers.

      # A server that is down has an alert of its own.
      - alert: StarVoterFailed
        expr: >-
          max by (cluster) (star_control_voters_up) < max by (cluster) (star_control_voters)
          unless on (cluster) max by (cluster, server) (star_cluster_server_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A voter of the control plane of {{ $labels.cluster }} does not work, although its server runs
          description: Check the disk of its [control] directory. `star status` names the server.

      # Each start ends the delay of the other alerts.
      - alert: StarProcessRestarts
        expr: changes(process_start_time_seconds{job="star"}[15m]) > 4
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The process {{ $labels.instance }} keeps restarting
          description: Read its log, and check the kernel log for the out-of-memory killer.

      # Only a target's earlier samples say which server it is.
      - alert: StarTargetDown
        expr: >-
          up{job="star"} == 0
          unless on (job, instance) (last_over_time(star_server_info[1d]) and on (cluster, server) star_cluster_server_maintenance == 1)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}
          description: Check that the process runs, and its setting [admin] listen.

      - alert: StarAllTargetsDown
        expr: absent(up{job="star"} == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Prometheus reaches no process of Star
          description: Run `star status`. If all is well, check that the scrape job is named star.

      # A gateway or another cluster keeps StarAllTargetsDown silent. This one ends when the servers leave the scrape job.
      - alert: StarClusterDown
        expr: >-
          count by (cluster) (last_over_time(star_cluster_stars[1d]) and on (job, instance) up)
          unless on (cluster) star_cluster_stars
          unless on () absent(up{job="star"} == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Prometheus reaches no server of {{ $labels.cluster }}
          description: Run `star status`, and start the servers.

      - alert: StarOneFailureFromOutage
        expr: >-
          max by (cluster) (star_cluster_servers_may_fail) == 0
          and max by (cluster) (star_cluster_servers) > 1
          and min by (cluster) (star_cluster_stars_unserved) == 0
          unless on (cluster) star_cluster_degraded_by_maintenance == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: One more failure can stop {{ $labels.cluster }}
          description: Stop no further server. `star status` says which one to restart or replace.

      - alert: StarNotServed
        expr: min by (cluster) (star_cluster_stars_unserved) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: Cluster {{ $labels.cluster }} does not serve {{ $value }} of its stars
          description: Requests for their keys fail. `star status` names the cause and the next step.

      - alert: StarWritesStalled
        expr: max by (cluster) (star_oldest_write_seconds) > 5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Writes of {{ $labels.cluster }} do not commit
          description: Run `star status`. Check the network between the servers, and their disks.

      - alert: StarDegraded
        expr: >-
          max by (cluster) (star_cluster_health{level="degraded"}) == 1
          and max by (cluster) (star_cluster_health{level="ok"}) == 0
          unless on (cluster) star_cluster_degraded_by_maintenance == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Cluster {{ $labels.cluster }} has been degraded for 30 minutes
          description: Run `star status`.

      - alert: StarDiskNearlyFull
        expr: >-
          max by (cluster, server) (star_disk_available_bytes / star_disk_size_bytes) < 0.1
          or sum by (cluster, server) (star_data_disk_available_bytes) / sum by (cluster, server) (star_data_disk_size_bytes) < 0.1
          or max by (cluster, server) (star_journal_disk_full) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The disk of server {{ $labels.server }} of {{ $labels.cluster }} is nearly full
          description: Delete objects or other files, or enlarge the disk. A server with a full disk stops being a replica.

      # The latency is an average of the last syncs, which an idle server keeps.
      - alert: StarDiskSlow
        expr: >-
          max by (cluster, server) (star_journal_disk_slow) == 1
          or max by (cluster, server) (star_journal_sync_seconds and changes(star_journal_sync_seconds[4m]) > 0) > 0.2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The disk of server {{ $labels.server }} of {{ $labels.cluster }} is slow
          description: Every write waits for it. Check the kernel log, and what else uses the disk.

      # With a journal a full store is normal, because it evicts values to the disk.
      - alert: StarStoreNearlyFull
        expr: >-
          max by (cluster, server) (star_store_used_bytes / star_store_capacity_bytes unless star_journal_sync_seconds) > 0.9
          or max by (cluster, server) (rate(star_request_errors_total{code="NO_SPACE"}[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} is short of space
          description: Delete objects, or give its store more memory.

      - alert: StarStoreFull
        expr: max by (cluster, server) (star_cluster_server_full) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} refuses writes, because its store is full
          description: Delete objects. `star status` names the other remedies.

      - alert: StarJournalDamaged
        expr: max by (cluster, server) (star_journal_damaged) > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} has damage that it could not repair
          description: Keep all servers running, and run `star status`.

      - alert: StarDiskFailing
        expr: >-
          max by (cluster, server) (increase(star_journal_repairs_total[1h])) > 0
          or max by (cluster, server) (star_data_disk_failed) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} has repaired damaged data, or has lost a data disk
          description: Run `star disk list`. Check the disk, and replace it if this repeats.

      # increase() extrapolates, so three losses give a little more than 3.
      - alert: StarLeasesLost
        expr: max by (cluster, server) (increase(star_leases_lost_total[15m])) >= 4
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.cluster }} keeps losing its lease
          description: Check its CPU load, the network and the disks of the voters, or raise [control] lease_ttl_ms.

      - alert: StarKeysRefused
        expr: sum by (cluster, reason) (rate(star_refusals_total[5m])) > 0.1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Cluster {{ $labels.cluster }} keeps refusing clients ({{ $labels.reason }})
          description: The logs of the servers have their addresses.

      - alert: StarCertificateExpires
        expr: min by (cluster, server, gateway) (star_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.server }}{{ $labels.gateway }} in {{ $labels.cluster }} expires within 14 days
          description: Replace it in a server's key folder, or the files of a gateway. Both reload it without a restart.

      # The age counts from a run's start, so raise the limit if a nightly run takes over two hours.
      # A scrape lacks the metric if the servers are slow. A time in the future comes from a wrong clock.
      - alert: StarBackupOld
        expr: abs(time() - (max by (cluster) (last_over_time(star_last_backup_timestamp_seconds[1h])) > 0)) > 26 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The last complete backup of {{ $labels.cluster }} began {{ $value | humanizeDuration }} ago
          description: Read the log of star-backup.service or of the CronJob, and run `star repo list`.

      # A cluster without journals is a cache. Remove this rule if you back up in another way, such as into files.
      - alert: StarBackupMissing
        expr: >-
          max by (cluster) (last_over_time(star_last_backup_timestamp_seconds[1h])) == 0
          and max by (cluster) (last_over_time(star_last_backup_timestamp_seconds[1h] offset 26h))
          and on (cluster) star_journal_size_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Cluster {{ $labels.cluster }} has no intact backup of the whole site in a repository
          description: See `star status`. Set up star-backup.timer or the CronJob, or read its log. It needs the key folder or an admin key.

      # A scrape lacks the metrics of feeds if the servers are slow.
      - alert: StarFeedBehind
        expr: max by (cluster) (last_over_time(star_feeds_max_used_ratio[2m])) >= 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A feed of {{ $labels.cluster }} has used {{ $value | humanizePercentage }} of its limit, and drops changes beyond that
          description: Run `star feed list`. Start the feed's consumer, or the webhook's receiver.

      - alert: StarFeedGap
        expr: max by (cluster) (last_over_time(star_feeds_with_gap[2m])) > 0
        labels: { severity: warning }
        annotations:
          summary: A feed of {{ $labels.cluster }} has dropped changes that were not consumed
          description: Run `star feed list`. Start the feed's consumer or the webhook's receiver, and have it list the objects again.

      - alert: StarS3Errors
        expr: >-
          sum by (instance) (rate(star_s3_request_errors_total{code=~"InternalError|SlowDown"}[5m]))
          / sum by (instance) (rate(star_s3_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The S3 gateway {{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests
          description: Read its log, and run `star status`.

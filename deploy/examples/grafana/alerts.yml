# Prometheus alert rules. Load them with `rule_files`. The scrape job must be named `kvs`.
# Scrape only the members. They report totals over all sites, and one site being away is no alarm.
groups:
  - name: kvs
    rules:
      - alert: KvsDown
        expr: up{job="kvs"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: "Check the node's log. Only clients of this node are affected."

      - alert: KvsNotReady
        expr: kvs_ready == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: "See GET /health/ready for the cause, such as a full disk, clock skew or an unfinished initial sync."

      - alert: KvsPeerDown
        expr: kvs_peer_up == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.name }}"
          description: "Run `kvs status` for the cause. The member will catch up when it returns. If it is gone for good, run `kvs leave NAME --force`."

      - alert: KvsNoQuorum
        expr: kvs_quorum_voters > 0 and 2 * kvs_quorum_voters_voting <= kvs_quorum_voters
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot serve strong keys"
          description: "It reaches no majority of the voters. Run `kvs quorum` to see which are missing. Local keys still work."

      - alert: KvsVotesLost
        expr: kvs_quorum_registers_lost > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has found that the voters lack acknowledged writes"
          description: "Some strong keys fail. A voter's disk was probably set back. See \"Votes were lost\" in deploy/docs/RUNBOOKS.md."

      - alert: KvsVoterCopied
        expr: kvs_quorum_voter_copied > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reports a copy of a voter"
          description: "Strong keys may have diverged. See \"A voter was copied\" in deploy/docs/RUNBOOKS.md."

      - alert: KvsVoterMissing
        expr: kvs_quorum_voters_voting < kvs_quorum_voters and 2 * kvs_quorum_voters_voting > kvs_quorum_voters
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach every voter"
          description: "Strong keys still work, but may not survive another failure. Start the voter, or replace it with `kvs quorum set`."

      - alert: KvsTooFewVoters
        expr: kvs_quorum_voters > 0 and kvs_quorum_voters < 3 and on (instance) sum by (instance) (kvs_members) >= 3
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cluster of {{ $labels.instance }} has enough members for three voters, but fewer vote"
          description: "Strong keys stop if one voter fails. Run `deploy/cluster.sh up`, or name three voters with `kvs quorum set`."

      - alert: KvsNotConverged
        expr: kvs_converged == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has not converged with the other members"
          description: "A member is down or has different records. Run `kvs status` to see which, and `kvs sync` if it is alive."

      - alert: KvsReplicationLags
        # KvsPeerDown covers a member that is unreachable.
        expr: kvs_replication_lag_seconds > 60 and kvs_peer_up == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Replication from {{ $labels.instance }} to {{ $labels.name }} is lagging"
          description: "Check the peer for a slow disk, a slow link or clock skew."

      - alert: KvsWritesUnreplicated
        # A busy node always has a few writes in flight.
        expr: kvs_unreplicated_writes > 0 and on (instance) max by (instance) (kvs_peer_up) == 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has writes that no other member has seen"
          description: "These writes exist only on this node's disk. Run `kvs status` to see why it cannot reach its peers."

      - alert: KvsDiskDamaged
        expr: kvs_storage_damaged == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged data files"
          description: "It rejects writes until it has repaired itself. If it cannot, its log says what to do."

      - alert: KvsWritesLost
        expr: increase(kvs_superseded_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Writes accepted by {{ $labels.instance }} lost to conflicting writes"
          description: "List them with `kvs superseded` and restore one with --resolve. To avoid conflicts, send all updates of a key to the same node."

      - alert: KvsDeletesAtRisk
        expr: increase(kvs_store_held_dropped_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no room for the tombstones that an absent node needs"
          description: "That node's older writes can bring deleted keys back. Find it with `kvs members` and `kvs site list`, and reconnect or remove it. Or raise storage.dead_bytes_max, or the quota of the site that made the deletes."

      - alert: KvsSitesFailing
        expr: max(kvs_sites_failing) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Failing sites: {{ $value }}"
          description: "Run `kvs site list` to see which and why, such as a full disk, a stopped follower, a wrong clock or a full quota."

      - alert: KvsNoSiteConnected
        expr: max(kvs_sites) > 0 and sum(kvs_sites_connected) == 0
        # Longer than a night. Use 66h if all sites are off at weekends, or 15m if some never are.
        for: 18h
        labels: { severity: warning }
        annotations:
          summary: "No site is connected"
          description: "Run `kvs site list` to see when they left. Check the last `kvs apply`, and that the sites can reach their hubs."

      - alert: KvsSiteBehind
        # Longer than a night. Use 72 hours if the sites are off at weekends.
        expr: min by (site) (kvs_site_behind_seconds) > 24 * 3600
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The writes of {{ $labels.site }} are {{ $value | humanizeDuration }} behind"
          description: "Run `kvs site list {{ $labels.site }}` to see whether it is offline, its writes wait, or its disk was replaced. `kvs complete` lists all sites that are behind."

      - alert: KvsSitesNearCap
        expr: max(kvs_sites_near_cap) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Sites that will stop sending because a member is missing: {{ $value }}"
          description: "Start the member that `kvs members` shows as down, or retire it with `kvs leave NAME --force`."

      - alert: KvsSitesNearQuota
        expr: max(kvs_sites_near_quota) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Sites that use over 80% of their quota: {{ $value }}"
          description: "Run `kvs site list --wide` to see which. Delete some of their keys, or run `kvs site set NAME --quota SIZE`."

      - alert: KvsSiteWritesLost
        expr: max(kvs_sites_lost_writes) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Unresolved lost writes of sites: {{ $value }}"
          description: "Review them on any member, with `kvs superseded` or on the page."

      - alert: KvsClockWrong
        expr: kvs_clock_skewed == 1 or abs(kvs_peer_clock_skew_seconds) > 30
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong or disagrees with another member's"
          description: "Fix the wrong clock (NTP). The nodes stop exchanging data if the skew exceeds sync.clock_drift_max."

      - alert: KvsTimestampsAhead
        expr: kvs_high_ahead_seconds > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Timestamps on {{ $labels.instance }} are far ahead of its clock"
          description: "Conflicts are no longer decided by time. See 'Timestamps are in the future' in deploy/docs/RUNBOOKS.md."

      - alert: KvsBackupOverdue
        expr: kvs_backup_overdue == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not making its backups"
          description: "Run 'kvs status' on that node to see the cause."

      - alert: KvsDiskFills
        expr: kvs_storage_free_bytes < 2e9 or predict_linear(kvs_storage_free_bytes[6h], 86400) < 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of disk space"
          description: "Below storage.free_bytes_min, the node rejects all writes except deletes."

      - alert: KvsCertificateExpires
        # Renewing cannot extend a certificate that ends with its CA. KvsCaExpires covers that.
        expr: >-
          kvs_certificate_expires_seconds < 14 * 86400
          unless abs(kvs_certificate_expires_seconds - on (instance) group_left () kvs_ca_expires_seconds) < 3600
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.door }} certificate of {{ $labels.instance }} expires soon"
          description: "Renew it with `deploy/cluster.sh renew-certs` or `kvs cert`. Once it expires, peers or clients will refuse to connect."

      - alert: KvsCaExpires
        expr: kvs_ca_expires_seconds < 365 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The CA of {{ $labels.instance }} expires in less than a year"
          description: "Replace it with `deploy/cluster.sh rotate-certs`. Renewing certificates does not extend the CA. Sites that are away must connect before it expires."

      - alert: KvsTokenExpires
        # Several nodes may report the same token.
        expr: min by (sub, jti) (kvs_token_expires_seconds) < 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: "A token of {{ $labels.sub }} expires within a week, or has expired"
          description: "Renew token {{ $labels.jti }} with `kvs token renew`, which keeps its subject and thus its locks. This alert ends a day after the old token was last used."

      - alert: KvsCertificateRefused
        expr: kvs_certificate_files_refused > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use the new {{ $labels.door }} certificate files"
          description: "The node is still using the old files. Run `kvs status` for the cause."

      - alert: KvsFewDescriptors
        expr: process_open_fds{job="kvs"} / process_max_fds > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors"
          description: "Raise LimitNOFILE, or lower limits.connections_max."

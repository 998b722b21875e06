# Alert rules for Prometheus, one for each question that should wake somebody. Load them with
# `rule_files`; they expect the job of the nodes to be called `kvs`.
groups:
  - name: kvs
    rules:
      - alert: KvsDown
        expr: up{job="kvs"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Look at the log of the node. The others serve on; clients of this node do not."

      - alert: KvsNotReady
        expr: kvs_ready == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} takes no writes"
          description: "GET /health/ready says why: a full disk, a wrong clock, or no first data yet."

      - alert: KvsPeerDown
        expr: kvs_peer_up == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not reach {{ $labels.name }}"
          description: "`kvs status` names the reason. A member catches up when it returns, and leaves the lists after gossip.forget_after."

      - alert: KvsNotConverged
        expr: kvs_converged == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} and another member hold different records"
          description: "Under steady writes that is normal for moments, and not for long: run `kvs sync`."

      - alert: KvsReplicationLags
        expr: kvs_replication_lag_seconds > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.name }} confirms writes of {{ $labels.instance }} late"
          description: "Its disk or the link is too slow, or its clock is wrong."

      - alert: KvsWritesUnreplicated
        # a busy node always has a few on their way
        expr: kvs_unreplicated_writes > 0 and on (instance) max by (instance) (kvs_peer_up) == 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has writes that no other member has seen"
          description: "Its disk has the only copy. `kvs status` says why it reaches no peer."

      - alert: KvsSyncWouldDelete
        expr: kvs_peer_unreached{reason="let_go"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} stopped a session that would delete many values"
          description: "A peer may have lost records. Read the runbook before you run `kvs sync --let-go`."

      - alert: KvsWritesLost
        expr: increase(kvs_superseded_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Writes of {{ $labels.instance }} lost against other nodes' writes"
          description: "`kvs superseded` lists them, and --resolve brings one back. Send all clients of a key to one node."

      - alert: KvsClockWrong
        expr: kvs_clock_skewed == 1 or abs(kvs_peer_clock_skew_seconds) > 30
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The clocks of {{ $labels.instance }} and another member disagree"
          description: "Correct the wrong one (NTP). Beyond sync.clock_drift_max the two exchange no data."

      - alert: KvsDiskFills
        expr: kvs_storage_free_bytes < 2e9 or predict_linear(kvs_storage_free_bytes[6h], 86400) < 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full soon"
          description: "Below storage.free_bytes_min the node takes deletes alone."

      - alert: KvsCertificateExpires
        expr: kvs_certificate_expires_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.door }} certificate of {{ $labels.instance }} expires soon"
          description: "Make a new one with `kvs cert`; without it the node loses its peers, or its clients."

      - alert: KvsCertificateRefused
        expr: kvs_certificate_files_refused > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use the new {{ $labels.door }} certificate files"
          description: "It goes on with the old ones until they expire; `kvs status` says why."

      - alert: KvsFewDescriptors
        expr: process_open_fds{job="kvs"} / process_max_fds > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has few file descriptors left"
          description: "Raise LimitNOFILE, or lower limits.connections_max."

# Alert rules for Prometheus: name this file under rule_files. See ../operations/monitoring.md.
groups:
  - name: peernode
    rules:
      - alert: PeernodeMemberDead
        expr: peernode_members{state="dead"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value }} of the members for dead"
          description: "Which, and why: peernode members. One that is gone for good: peernode forget NAME"
      - alert: PeernodeIsolated
        expr: peernode_isolated == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No other member answers {{ $labels.instance }}"
          description: "Look at its network. If the others have new addresses: peernode join H:P"
      - alert: PeernodeBehind
        expr: min_over_time(peernode_sync_behind[5m]) > 0 and delta(peernode_sync_behind[5m]) >= 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks writes of {{ $labels.member }}, and does not catch up"
          description: "How many, and since when: peernode sync status"
      - alert: PeernodeDiskFull
        # The trend of less than an hour says little.
        expr: >-
          peernode_store_writable == 0
          or (predict_linear(peernode_disk_free_bytes[6h], 86400) < 0 and peernode_disk_free_bytes offset 1h)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, or will be within a day"
          description: "Free space there; the node goes on by itself. Which folder: peernode status"
      - alert: PeernodeNoFailureTolerance
        expr: peernode_keyspace_failure_tolerance <= 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The keyspace {{ $labels.keyspace }} has no voter to spare"
          description: "Start those that are down, or name others: peernode keyspace voters NAME A,B,C"
      - alert: PeernodeClockSuspect
        expr: peernode_clock_suspect == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} seems wrong"
          description: "By how much: peernode health. Look at its NTP"

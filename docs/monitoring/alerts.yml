# Prometheus alert rules. List this file under rule_files. See ../operations/monitoring.md.
groups:
  - name: peernode
    rules:
      - alert: PeernodeMemberDead
        expr: peernode_members{state="dead"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has declared {{ $value }} member(s) dead"
          description: "Run 'peernode members' to see which members are dead, and why. If one is permanently gone, run 'peernode forget NAME'."
      - alert: PeernodeMemberAway
        # One alert for each member, whatever its state. The range keeps it firing while the reporting node restarts.
        expr: max by (job, member) (last_over_time(peernode_member_away_seconds[5m])) > 600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} has been away for {{ $value | humanizeDuration }}"
          description: "Run 'peernode members --away 10m' to see when it was last heard. If it is permanently gone, run 'peernode forget NAME'."
      - alert: PeernodeLeafAway
        # One alert for each leaf. Two days cover a night and a Sunday: if your sites are always on, write 600.
        # The wait gives the leaves time to reconnect to a member that was down, and the range bridges failed scrapes.
        expr: min by (job, user, id) (last_over_time(peernode_leaf_away_seconds[5m])) > 172800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leaf of {{ $labels.user }} has been away for {{ $value | humanizeDuration }}"
          description: "Run 'peernode leaf list --away 10m' to see its last contact. If it is permanently gone, run 'peernode user revoke NAME ID'."
      - alert: PeernodeSiteProblem
        # This includes sites whose leaf has never connected. The range keeps it firing while a site flaps.
        expr: max by (job, user, id) (max_over_time(peernode_leaf_other_problem_seconds[5m])) > 600
        labels: {severity: warning}
        annotations:
          summary: "The site of {{ $labels.user }} has had a problem for {{ $value | humanizeDuration }}"
          description: "Run 'peernode leaf list --problems 10m --away 2d' to see the causes."
      - alert: PeernodeUnhealthy
        # This covers the bridges of a member, whose failure affects all sites.
        expr: last_over_time(peernode_healthy[5m]) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had a problem for ten minutes"
          description: "Run 'peernode health' on the node."
      - alert: PeernodeDown
        # No member is left to report the others. If service discovery fails too, there is not even a target.
        expr: absent(up{job="peernode"} == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus reaches no peernode daemon, so no other alert can fire"
          description: "Run 'systemctl status peernode' on the hub, and check its network."
      - alert: PeernodeIsolated
        # The wait covers a reboot of all machines, after which one is the first.
        expr: peernode_isolated == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach any other member"
          description: "Check the node's network. If the other members have new addresses, run 'peernode join HOST:PORT' on it."
      - alert: PeernodeBehind
        # The writes in a snapshot count only once all of it has arrived.
        expr: >-
          min_over_time(peernode_sync_behind[5m]) > 0 and delta(peernode_sync_behind[5m]) >= 0
          unless on (job, instance) delta(peernode_transfer_remaining_bytes{kind="snapshot"}[5m]) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is missing writes that {{ $labels.member }} has, and is not catching up"
          description: "Run 'peernode sync status' on the node to see how many writes are missing, and when it last synced."
      - alert: PeernodeDiskFull
        # The prediction uses the smallest hourly loss of the last three hours, so a backup or a large file is no trend.
        expr: >-
          peernode_store_writable == 0
          or (peernode_disk_free_bytes + 24 * max_over_time(delta(peernode_disk_free_bytes[1h])[130m:5m]) < 0
          and peernode_disk_free_bytes offset 3h)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, or will be within a day"
          description: "Free space on the disk of the data directory, which 'peernode status' shows. The node recovers without a restart."
      - alert: PeernodeNoFailureTolerance
        # One or two voters never tolerate a failure, so one must have failed.
        expr: peernode_keyspace_failure_tolerance <= 0 unless peernode_keyspace_unavailable_voters == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The keyspace {{ $labels.keyspace }} cannot tolerate the failure of another voter"
          description: "Start the voters that are down, or replace them with 'peernode keyspace voters NAME A,B,C'."
      - alert: PeernodeShardsDegraded
        expr: peernode_shards{state=~"degraded|unavailable"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards of the keyspace {{ $labels.keyspace }} are {{ $labels.state }}"
          description: "Run 'peernode keyspace show NAME' to see which members are missing, behind or disconnected. Start the missing ones, or replace them with 'peernode forget'."
      - alert: PeernodeClockSuspect
        expr: peernode_clock_suspect == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} appears to be wrong"
          description: "Run 'peernode health' on the node to see the offset, and check its NTP service."

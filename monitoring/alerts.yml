# Prometheus alerts for StrataKV: one for each kind of finding in `strata why`, with the same wording.
# Every node reports its findings, so one responding node is enough. However, a node that is cut off also
# reports `no-majority` here, so the alerts for majorities and leaders require most nodes to agree.
#
# When more nodes fail, a finding disappears before the alert for the worse state can fire. The operator would
# be told that the problem is resolved, so two alerts keep firing for a while, through the series `ALERTS`.
# `keep_firing_for` would need Prometheus 2.42.
groups:
  - name: strata
    rules:
      # Targets that have left service discovery have no `up` series, and are remembered for a day. `absent`
      # would instead fire for everybody whose job has another name. A renamed job keeps its instances.
      - alert: StrataNoNodeScraped
        expr: >-
          max by (job) (up{job="strata"}) == 0
          or
          count by (job) (count_over_time(strata_finding{kind="no-majority"}[1d]) unless on (instance) strata_finding{kind="no-majority"})
          unless on (job) strata_finding{kind="no-majority"}
        for: 90s
        labels:
          severity: critical
        annotations:
          summary: "no node can be scraped by Prometheus, so the whole cluster may be down"
          description: "start the nodes, or check their logs and network, and Prometheus's targets; if the cluster was removed on purpose, remove its targets and silence this alert for a day"
      - alert: StrataNodeNotScraped
        expr: up{job="strata"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} cannot be scraped by Prometheus"
          description: "start the node, or check its log and network; only if it is permanently lost, add a new node and run `strata store drain`; run `strata why` to see the impact"
      # A lasting failure may be counted only every ten minutes. A single one does not fire the alert.
      - alert: StrataReclamationFails
        expr: increase(strata_store_reclaim_failures_total[30m]) > 0
        for: 40m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} cannot free the disk space of expired or deleted values"
          description: "search the node's log for `cannot reclaim` and `failed to compact`, and fix the cause, such as an unreadable file or a full disk; the node retries by itself"
      - alert: StrataNotBootstrapped
        expr: avg by (job, kind) (strata_finding{kind="not-bootstrapped"}) > 0.5
        for: 5m
        labels:
          kind: not-bootstrapped
          severity: critical
        annotations:
          summary: "no key can be read or written"
          description: "start all nodes of --initial-cluster, with the same --cluster-token, --regions and --replicas; `strata why` names the node that is missing"
      - alert: StrataNoMajority
        expr: >-
          avg by (job, kind) (strata_finding{kind="no-majority"}) > 0.5
          or
          max by (job, kind) (max_over_time(strata_finding{kind="no-majority"}[5m]))
          and on (job) ALERTS{alertname="StrataNoMajority", alertstate="firing"}
          unless on (job) strata_finding{kind="no-majority"}
        for: 0s
        labels:
          kind: no-majority
          severity: critical
        annotations:
          summary: "some keys cannot be read or written"
          description: "start the unresponsive nodes, or check their logs and network; only if they are permanently lost, see `strata backup salvage --help`"
      - alert: StrataNoLeader
        expr: avg by (job, kind) (strata_finding{kind="no-leader"}) > 0.5
        for: 0s
        labels:
          kind: no-leader
          severity: critical
        annotations:
          summary: "requests for some keys are blocked"
          description: "an election takes about a second; if this persists, check the node logs for warnings"
      - alert: StrataRegionBlocked
        expr: max by (job, kind) (strata_finding{kind="region-blocked"}) > 0
        for: 0s
        labels:
          kind: region-blocked
          severity: critical
        annotations:
          summary: "writes to some keys are blocked"
          description: "fix the other findings first; if there are none, check the region with `strata region show ID`, and restart the node that is named"
      - alert: StrataDiskHangs
        expr: max by (job, kind) (strata_finding{kind="disk-hangs"}) > 0
        for: 0s
        labels:
          kind: disk-hangs
          severity: critical
        annotations:
          summary: "reads or writes are blocked"
          description: "check the disk and the system log; other nodes lead the regions in the meantime"
      - alert: StrataDiskFull
        expr: max by (job, kind) (strata_finding{kind="disk-full"}) > 0
        for: 0s
        labels:
          kind: disk-full
          severity: critical
        annotations:
          summary: "writes are rejected unless most replicas of their region have disk space"
          description: "free up disk space, add a node or delete keys; store.reserve-space sets the reserve"
      - alert: StrataDataDamaged
        expr: max by (job, kind) (strata_finding{kind="data-damaged"}) > 0
        for: 0s
        labels:
          kind: data-damaged
          severity: warning
        annotations:
          summary: "fault tolerance is reduced, and requests that no intact replica serves fail"
          description: "unless the node rebuilds its data, replace it; if no replica is intact, restore a backup or see `strata backup salvage --help`"
      - alert: StrataReplicasDiffer
        expr: max by (job, kind) (strata_finding{kind="replicas-differ"}) > 0
        for: 0s
        labels:
          kind: replicas-differ
          severity: warning
        annotations:
          summary: "reads may return wrong data"
          description: "stop the node that differs, replace it, and run `strata region verify --all`; see 'Replicas that differ' in the manual"
      - alert: StrataCertificateUnusable
        expr: max by (job, kind) (strata_finding{kind="certificate-unusable"}) > 0
        for: 1m
        labels:
          kind: certificate-unusable
          severity: warning
        annotations:
          summary: "new TLS connections may fail, now or after the node restarts"
          description: "replace the certificate files; the node logs the cause and reloads them without a restart"
      - alert: StrataCutOff
        expr: max by (job, kind) (strata_finding{kind="cut-off"}) > 0
        for: 1m
        labels:
          kind: cut-off
          severity: warning
        annotations:
          summary: "the node cannot serve requests"
          description: "check the node's network, and run `strata why` on another node; if the other nodes are down instead, start them, or, if they are permanently lost, read 'Recover from a lost majority' in the manual"
      - alert: StrataNodeRefused
        expr: max by (job, kind) (strata_finding{kind="node-refused"}) > 0
        for: 1m
        labels:
          kind: node-refused
          severity: warning
        annotations:
          summary: "the node serves no requests, so fault tolerance is reduced"
          description: "leave the other nodes running, and follow `strata why`, or see 'A node starts but does not join' in the manual"
      - alert: StrataNodeSilent
        expr: >-
          max by (job, kind) (strata_finding{kind="node-silent"}) > 0
          or
          max by (job, kind) (max_over_time(strata_finding{kind="node-silent"}[2m])) > 0
          and on (job) ALERTS{alertname="StrataNodeSilent", alertstate="firing"}
        for: 1m
        labels:
          kind: node-silent
          severity: warning
        annotations:
          summary: "fault tolerance is reduced"
          description: "start the node, or check its log and network; only if it is permanently lost, add a new node and run `strata store drain`"
      - alert: StrataNodeStuck
        expr: max by (job, kind) (strata_finding{kind="node-stuck"}) > 0
        for: 1m
        labels:
          kind: node-stuck
          severity: warning
        annotations:
          summary: "fault tolerance is reduced"
          description: "check the node's disk and log, and restart the node if this persists; other nodes lead its regions if they can"
      - alert: StrataLinkCut
        expr: max by (job, kind) (strata_finding{kind="link-cut"}) > 0
        for: 1m
        labels:
          kind: link-cut
          severity: warning
        annotations:
          summary: "fault tolerance is reduced"
          description: "repair the network or firewall between these nodes; leaders move to well-connected nodes in the meantime"
      - alert: StrataRestoreIncomplete
        expr: max by (job, kind) (strata_finding{kind="restore-incomplete"}) > 0
        for: 1m
        labels:
          kind: restore-incomplete
          severity: warning
        annotations:
          summary: "clients may read partly restored data"
          description: "keep clients away; if the restore is no longer running, repeat `strata backup restore` with that archive or `strata undo` with that timestamp, and the same flags, or run `strata backup abandon`"
      - alert: StrataNodeUnready
        expr: max by (job, kind) (strata_finding{kind="node-unready"}) > 0
        for: 1m
        labels:
          kind: node-unready
          severity: warning
        annotations:
          summary: "clients of this node are redirected to other nodes"
          description: "wait for it to finish starting or stopping; if this persists, check its log"
      - alert: StrataWritesStall
        expr: max by (job, kind) (strata_finding{kind="writes-stall"}) > 0
        for: 1m
        labels:
          kind: writes-stall
          severity: warning
        annotations:
          summary: "writes are slow"
          description: "the disk cannot keep up: reduce the write load or use a faster disk"
      - alert: StrataDiskSlow
        expr: max by (job, kind) (strata_finding{kind="disk-slow"}) > 0
        for: 1m
        labels:
          kind: disk-slow
          severity: warning
        annotations:
          summary: "writes or reads are slow"
          description: "check what else is using the disk, or use a faster one"
      - alert: StrataLinkSlow
        expr: max by (job, kind) (strata_finding{kind="link-slow"}) > 0
        for: 5m
        labels:
          kind: link-slow
          severity: warning
        annotations:
          summary: "requests that cross the link are slow"
          description: "check the latency, packet loss, MTU and bandwidth of the network; leaders avoid a node whose own links are bad"
      - alert: StrataLeadersChange
        expr: max by (job, kind) (strata_finding{kind="leaders-change"}) > 0
        for: 1m
        labels:
          kind: leaders-change
          severity: warning
        annotations:
          summary: "requests are delayed intermittently"
          description: "check for slow disks, packet loss and machine pauses; strata_store_ticks_missed_total counts pauses"
      - alert: StrataMemoryShort
        expr: max by (job, kind) (strata_finding{kind="memory-short"}) > 0
        for: 1m
        labels:
          kind: memory-short
          severity: warning
        annotations:
          summary: "the node may be killed for lack of memory"
          description: "give the node more memory, or lower server.memory-limit"
      - alert: StrataFilesShort
        expr: max by (job, kind) (strata_finding{kind="files-short"}) > 0
        for: 1m
        labels:
          kind: files-short
          severity: warning
        annotations:
          summary: "connections may be refused"
          description: "raise the limit (ulimit -Hn, or the service's LimitNOFILE) and restart the node"
      - alert: StrataConnectionsShort
        expr: max by (job, kind) (strata_finding{kind="connections-short"}) > 0
        for: 1m
        labels:
          kind: connections-short
          severity: warning
        annotations:
          summary: "new clients may be refused"
          description: "restart the client that holds the connections, or raise server.max-connections and the open file limit"
      - alert: StrataCertificateAmbiguous
        expr: max by (job, kind) (strata_finding{kind="certificate-ambiguous"}) > 0
        for: 1m
        labels:
          kind: certificate-ambiguous
          severity: warning
        annotations:
          summary: "a certificate may have the permissions of another user"
          description: "add a user for the last name of each certificate, then run `strata auth common-name last`"
      - alert: StrataCertificateExpiring
        expr: max by (job, kind) (strata_finding{kind="certificate-expiring"}) > 0
        for: 1m
        labels:
          kind: certificate-expiring
          severity: warning
        annotations:
          summary: "new TLS connections fail once the certificate has expired"
          description: "renew the certificate; the node reloads the files without a restart"
      - alert: StrataBackupBehind
        expr: max by (job, kind) (strata_finding{kind="backup-behind"}) > 0
        for: 1m
        labels:
          kind: backup-behind
          severity: warning
        annotations:
          summary: "recent writes would be lost with the cluster"
          description: "check that `strata backup follow` runs, and read its output; if the backup is no longer wanted, run `strata backup release`"
      - alert: StrataQuotaExceeded
        expr: max by (job, kind) (strata_finding{kind="quota-exceeded"}) > 0
        for: 0s
        labels:
          kind: quota-exceeded
          severity: warning
        annotations:
          summary: "puts to an application's keys are refused"
          description: "raise the limit with `strata quota set`, or delete some of its data; old versions of transactional keys count until gc.life-time has passed"
      - alert: StrataNodeRemoved
        expr: max by (job, kind) (strata_finding{kind="node-removed"}) > 0
        for: 30m
        labels:
          kind: node-removed
          severity: warning
        annotations:
          summary: "the node serves no keys, and the cluster does not need it"
          description: "update the endpoints of its clients, then stop and disable the node; to use its machine again, join it with an empty data directory"
      - alert: StrataCopyRefused
        expr: max by (job, kind) (strata_finding{kind="copy-refused"}) > 0
        for: 0s
        labels:
          kind: copy-refused
          severity: warning
        annotations:
          summary: "a node that may belong to a copied or abandoned cluster is refused"
          description: "unless it is a member, stop it, or separate a copy with `strata debug new-identity`; see 'Copies of a cluster' in the manual"
      - alert: StrataClockOff
        expr: max by (job, kind) (strata_finding{kind="clock-off"}) > 0
        for: 1m
        labels:
          kind: clock-off
          severity: warning
        annotations:
          summary: "values with a TTL may expire late"
          description: "correct the clock and keep it synchronized, for example with NTP; if it is right, correct those of the other nodes"
      - alert: StrataTimestampsAhead
        expr: max by (job, kind) (strata_finding{kind="timestamps-ahead"}) > 0
        for: 1m
        labels:
          kind: timestamps-ahead
          severity: warning
        annotations:
          summary: "locks and old versions take twice as long to expire"
          description: "correct any wrong clock; the offset then shrinks by itself, by 30 s per minute"
      - alert: StrataReplicaLags
        expr: max by (job, kind) (strata_finding{kind="replica-lags"}) > 0
        for: 1m
        labels:
          kind: replica-lags
          severity: warning
        annotations:
          summary: "a region has one fewer up-to-date replica"
          description: "check its progress with `strata region show ID`; if it is stuck, check the node's disk and network"
      - alert: StrataMovesStuck
        expr: max by (job, kind) (strata_finding{kind="moves-stuck"}) > 0
        for: 30m
        labels:
          kind: moves-stuck
          severity: warning
        annotations:
          summary: "a repair or drain does not finish"
          description: "resume scheduling, free up disk space or add a node, as `strata why` says"
      - alert: StrataReplicasMissing
        expr: max by (job, kind) (strata_finding{kind="replicas-missing"}) > 0
        for: 10m
        labels:
          kind: replicas-missing
          severity: warning
        annotations:
          summary: "fault tolerance is reduced"
          description: "wait for the repair that `strata operator list` shows; if it lacks a store, add one with `strata node --join`"
      - alert: StrataBadlyPlaced
        expr: max by (job, kind) (strata_finding{kind="badly-placed"}) > 0
        for: 1m
        labels:
          kind: badly-placed
          severity: warning
        annotations:
          summary: "the loss of one zone would make some keys unavailable"
          description: "wait for the replicas to move; if this persists, check `strata operator list`"
      - alert: StrataZoneCritical
        expr: max by (job, kind) (strata_finding{kind="zone-critical"}) > 0
        for: 5m
        labels:
          kind: zone-critical
          severity: warning
        annotations:
          summary: "the loss of one zone would make some keys unavailable"
          description: "run nodes in three zones, with at least three replicas; see 'Several zones' in the manual"
      - alert: StrataLeadersMisplaced
        expr: max by (job, kind) (strata_finding{kind="leaders-misplaced"}) > 0
        for: 5m
        labels:
          kind: leaders-misplaced
          severity: warning
        annotations:
          summary: "requests from the leader zone are slower"
          description: "leaders return once the zone's nodes are healthy, unless they were moved by hand or scheduling is paused; otherwise, change `strata cluster set leader-zone`"
      - alert: StrataLockOld
        expr: max by (job, kind) (strata_finding{kind="lock-old"}) > 0
        for: 10m
        labels:
          kind: lock-old
          severity: warning
        annotations:
          summary: "reads and writes of the locked keys may be blocked, and backups may omit later commits"
          description: "if the transaction's client is gone, run `strata txn abort` with the number that `strata why` names"
      - alert: StrataGcHeldUp
        expr: max by (job, kind) (strata_finding{kind="gc-held-up"}) > 0
        for: 30m
        labels:
          kind: gc-held-up
          severity: warning
        annotations:
          summary: "old versions are not deleted, so disk usage grows and scans get slower"
          description: "end the transaction, release the service safe point or restore the region that `strata why` names"
      - alert: StrataApiUndecided
        expr: max by (job, kind) (strata_finding{kind="api-undecided"}) > 0
        for: 10m
        labels:
          kind: api-undecided
          severity: warning
        annotations:
          summary: "one application's transactions are refused, or another's raw region keeps growing"
          description: "run `strata cluster set api-v1 raw` if no application will ever use API v1 transactions; otherwise set it to `transactional`, and prefer keyspaces for raw data"
      - alert: StrataRegionOversized
        expr: max by (job, kind) (strata_finding{kind="region-oversized"}) > 0
        for: 10m
        labels:
          kind: region-oversized
          severity: warning
        annotations:
          summary: "a region keeps growing, so its snapshots and moves take longer"
          description: "store these raw keys with API v2 or in another cluster, or make their first eight bytes vary"
      - alert: StrataHotRange
        expr: max by (job, kind) (strata_finding{kind="hot-range"}) > 0
        for: 10m
        labels:
          kind: hot-range
          severity: warning
        annotations:
          summary: "requests may be slower because one node handles most of the load"
          description: "spread the load: give sequential keys a varying prefix, and cache frequently read keys in the client"
      - alert: StrataClusterOpen
        expr: max by (job, kind) (strata_finding{kind="cluster-open"}) > 0
        for: 1m
        labels:
          kind: cluster-open
          severity: warning
        annotations:
          summary: "anyone who can connect has full access"
          description: "enable TLS and access control; see 'Close an open cluster' in the manual"
      - alert: StrataBuildsDiffer
        expr: max by (job, kind) (strata_finding{kind="builds-differ"}) > 0
        for: 1m
        labels:
          kind: builds-differ
          severity: warning
        annotations:
          summary: "none; this is expected during an upgrade"
          description: "finish the upgrade: run the same binary on every node"

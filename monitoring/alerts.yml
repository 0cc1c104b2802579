# Alerts of Prometheus for StrataKV: one for each kind of finding that `strata why` knows, in the same
# words. Every node tells what it finds, so one that answers is enough; but a node that is cut off from the
# others takes them for dead, so of majorities and leaders most must say the same.
groups:
  - name: strata
    rules:
      - alert: StrataNodeNotScraped
        expr: up{job="strata"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} does not answer Prometheus"
          description: "start the node, or look into its log; if it is lost, join a new one and run `strata store drain`; `strata why` says what it means for users"
      - alert: StrataNoMajority
        expr: avg by (job, kind) (strata_finding{kind="no-majority"}) > 0.5
        for: 0s
        labels:
          kind: no-majority
          severity: critical
        annotations:
          summary: "a part of the keys can be neither read nor written"
          description: "start the nodes that do not answer, or look into their logs"
      - alert: StrataNoLeader
        expr: avg by (job, kind) (strata_finding{kind="no-leader"}) > 0.5
        for: 0s
        labels:
          kind: no-leader
          severity: critical
        annotations:
          summary: "calls for a part of the keys wait"
          description: "an election takes a second; if this stays, look for warnings in the nodes' logs"
      - alert: StrataDiskHangs
        expr: max by (job, kind) (strata_finding{kind="disk-hangs"}) > 0
        for: 0s
        labels:
          kind: disk-hangs
          severity: critical
        annotations:
          summary: "writes wait"
          description: "look at the disk and the system's log; other nodes lead the regions meanwhile"
      - alert: StrataDiskFull
        expr: max by (job, kind) (strata_finding{kind="disk-full"}) > 0
        for: 0s
        labels:
          kind: disk-full
          severity: critical
        annotations:
          summary: "writes are refused"
          description: "make room on the disk or delete keys; store.reserve-space sets the reserve"
      - alert: StrataCertificateUnusable
        expr: max by (job, kind) (strata_finding{kind="certificate-unusable"}) > 0
        for: 1m
        labels:
          kind: certificate-unusable
          severity: warning
        annotations:
          summary: "new TLS connections may fail, now or after the node restarts"
          description: "replace the certificate files; the node logs the cause and reloads them without a restart"
      - alert: StrataNodeSilent
        expr: max by (job, kind) (strata_finding{kind="node-silent"}) > 0
        for: 1m
        labels:
          kind: node-silent
          severity: warning
        annotations:
          summary: "nothing yet, but one failure less can be borne"
          description: "start the node, or look into its log; if it is lost, join a new one and run `strata store drain`"
      - alert: StrataNodeUnready
        expr: max by (job, kind) (strata_finding{kind="node-unready"}) > 0
        for: 1m
        labels:
          kind: node-unready
          severity: warning
        annotations:
          summary: "clients that come to this node are sent to others"
          description: "wait while it starts or stops; if this stays, look into its log"
      - alert: StrataWritesStall
        expr: max by (job, kind) (strata_finding{kind="writes-stall"}) > 0
        for: 1m
        labels:
          kind: writes-stall
          severity: warning
        annotations:
          summary: "writes take long"
          description: "the disk cannot keep pace: write less at once, or give the node a faster one"
      - alert: StrataDiskSlow
        expr: max by (job, kind) (strata_finding{kind="disk-slow"}) > 0
        for: 1m
        labels:
          kind: disk-slow
          severity: warning
        annotations:
          summary: "writes take long"
          description: "see what else uses the disk, or give the node a faster one"
      - alert: StrataLeadersChange
        expr: max by (job, kind) (strata_finding{kind="leaders-change"}) > 0
        for: 1m
        labels:
          kind: leaders-change
          severity: warning
        annotations:
          summary: "calls wait now and then"
          description: "look for slow disks, lost packets and machines that pause; strata_store_ticks_missed counts pauses"
      - alert: StrataMemoryShort
        expr: max by (job, kind) (strata_finding{kind="memory-short"}) > 0
        for: 1m
        labels:
          kind: memory-short
          severity: warning
        annotations:
          summary: "the system may end the node"
          description: "give the node more memory, or lower storage.block-cache-size"
      - alert: StrataFilesShort
        expr: max by (job, kind) (strata_finding{kind="files-short"}) > 0
        for: 1m
        labels:
          kind: files-short
          severity: warning
        annotations:
          summary: "connections may be refused"
          description: "raise the limit (ulimit -Hn, or LimitNOFILE of the service) and start the node again"
      - alert: StrataCertificateExpiring
        expr: max by (job, kind) (strata_finding{kind="certificate-expiring"}) > 0
        for: 1m
        labels:
          kind: certificate-expiring
          severity: warning
        annotations:
          summary: "new TLS connections fail once the certificate has expired"
          description: "renew the certificate; the node reloads the files without a restart"
      - alert: StrataClockOff
        expr: max by (job, kind) (strata_finding{kind="clock-off"}) > 0
        for: 1m
        labels:
          kind: clock-off
          severity: warning
        annotations:
          summary: "values with a time to live may live too long"
          description: "set the clock right, and have a time service keep it so"
      - alert: StrataReplicaLags
        expr: max by (job, kind) (strata_finding{kind="replica-lags"}) > 0
        for: 1m
        labels:
          kind: replica-lags
          severity: warning
        annotations:
          summary: "nothing yet, but a region has one copy less"
          description: "`strata region show ID` says how far it is; if that stands still, look at the disk and the network of its node"
      - alert: StrataHotRange
        expr: max by (job, kind) (strata_finding{kind="hot-range"}) > 0
        for: 10m
        labels:
          kind: hot-range
          severity: warning
        annotations:
          summary: "calls may take longer than they have to: one node does most of the cluster's work"
          description: "let other nodes share it: begin ascending keys with something that varies, and keep what is read all the time at the client"
      - alert: StrataBuildsDiffer
        expr: max by (job, kind) (strata_finding{kind="builds-differ"}) > 0
        for: 1m
        labels:
          kind: builds-differ
          severity: warning
        annotations:
          summary: "nothing, as during an upgrade"
          description: "end the upgrade: start each node with the same program"

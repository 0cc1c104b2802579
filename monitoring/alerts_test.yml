# Scenarios for the alerts. Run them with `promtool test rules`.
rule_files:
  - alerts.yml
evaluation_interval: 1m
tests:
  - name: a healthy day
    interval: 1m
    input_series:
      - series: up{job="strata", instance="a:2379"}
        values: 1x1440
      - series: strata_finding{job="strata", instance="a:2379", kind="no-majority"}
        values: 0x1440
      - series: strata_finding{job="strata", instance="a:2379", kind="disk-full"}
        values: 0x1440
    alert_rule_test:
      - eval_time: 24h
        alertname: StrataNoMajority
      - eval_time: 24h
        alertname: StrataDiskFull
      - eval_time: 24h
        alertname: StrataNodeNotScraped
  - name: a full disk, of which one node tells
    interval: 1m
    input_series:
      - series: strata_finding{job="strata", instance="a:2379", kind="disk-full"}
        values: 0x4 1x10 0x10
      - series: strata_finding{job="strata", instance="b:2379", kind="disk-full"}
        values: 0x25
    alert_rule_test:
      - eval_time: 3m
        alertname: StrataDiskFull
      - eval_time: 6m
        alertname: StrataDiskFull
        exp_alerts:
          - exp_labels:
              job: strata
              kind: disk-full
              severity: critical
            exp_annotations:
              summary: "writes are rejected unless most replicas of their region have disk space"
              description: "free up disk space, add a node or delete keys; store.reserve-space sets the reserve"
      - eval_time: 20m
        alertname: StrataDiskFull
  - name: a dead node
    interval: 1m
    input_series:
      - series: up{job="strata", instance="a:2379"}
        values: 1x3 0x10
      - series: strata_finding{job="strata", instance="b:2379", kind="node-silent"}
        values: 0x3 1x10
    alert_rule_test:
      - eval_time: 8m
        alertname: StrataNodeNotScraped
        exp_alerts:
          - exp_labels:
              job: strata
              instance: a:2379
              severity: warning
            exp_annotations:
              summary: "node a:2379 cannot be scraped by Prometheus"
              description: "start the node, or check its log and network; only if it is permanently lost, add a new node and run `strata store drain`; run `strata why` to see the impact"
      - eval_time: 8m
        alertname: StrataNodeSilent
        exp_alerts:
          - exp_labels:
              job: strata
              kind: node-silent
              severity: warning
            exp_annotations:
              summary: "fault tolerance is reduced"
              description: "start the node, or check its log and network; only if it is permanently lost, add a new node and run `strata store drain`"
  - name: an unusable certificate, until it is replaced
    interval: 1m
    input_series:
      - series: strata_finding{job="strata", instance="a:2379", kind="certificate-unusable"}
        values: 0x4 1x10 0x10
    alert_rule_test:
      - eval_time: 3m
        alertname: StrataCertificateUnusable
      - eval_time: 8m
        alertname: StrataCertificateUnusable
        exp_alerts:
          - exp_labels:
              job: strata
              kind: certificate-unusable
              severity: warning
            exp_annotations:
              summary: "new TLS connections may fail, now or after the node restarts"
              description: "replace the certificate files; the node logs the cause and reloads them without a restart"
      - eval_time: 20m
        alertname: StrataCertificateUnusable
  - name: an expiring certificate, until it is replaced
    interval: 1m
    input_series:
      - series: strata_finding{job="strata", instance="a:2379", kind="certificate-expiring"}
        values: 0x4 1x10 0x10
    alert_rule_test:
      - eval_time: 3m
        alertname: StrataCertificateExpiring
      - eval_time: 8m
        alertname: StrataCertificateExpiring
        exp_alerts:
          - exp_labels:
              job: strata
              kind: certificate-expiring
              severity: warning
            exp_annotations:
              summary: "new TLS connections fail once the certificate has expired"
              description: "renew the certificate; the node reloads the files without a restart"
      - eval_time: 20m
        alertname: StrataCertificateExpiring
  - name: a backup stops, and is restarted
    interval: 1m
    input_series:
      - series: strata_finding{job="strata", instance="a:2379", kind="backup-behind"}
        values: 0x4 1x4 0x4
    alert_rule_test:
      - eval_time: 7m
        alertname: StrataBackupBehind
        exp_alerts:
          - exp_labels:
              job: strata
              kind: backup-behind
              severity: warning
            exp_annotations:
              summary: "recent writes would be lost with the cluster"
              description: "check that `strata backup follow` runs, and read its output; if the backup is no longer wanted, run `strata backup release`"
      - eval_time: 12m
        alertname: StrataBackupBehind
  - name: garbage collection is held up briefly, then for an hour
    interval: 1m
    input_series:
      - series: strata_finding{job="strata", instance="a:2379", kind="gc-held-up"}
        values: 1x19 0x9 1x59 0x10
    alert_rule_test:
      - eval_time: 19m
        alertname: StrataGcHeldUp
      - eval_time: 55m
        alertname: StrataGcHeldUp
      - eval_time: 65m
        alertname: StrataGcHeldUp
        exp_alerts:
          - exp_labels:
              job: strata
              kind: gc-held-up
              severity: warning
            exp_annotations:
              summary: "old versions are not deleted, so disk usage grows and scans get slower"
              description: "end the transaction, release the service safe point or restore the region that `strata why` names"
      - eval_time: 95m
        alertname: StrataGcHeldUp
  - name: reclamation fails for an hour on one node, and once on another
    interval: 1m
    input_series:
      - series: strata_store_reclaim_failures_total{job="strata", instance="a:2379"}
        values: 0x9 1x9 2x9 3x9 4x9 5x9 6x40
      - series: strata_store_reclaim_failures_total{job="strata", instance="b:2379"}
        values: 0x9 1x90
    alert_rule_test:
      - eval_time: 35m
        alertname: StrataReclamationFails
      - eval_time: 55m
        alertname: StrataReclamationFails
        exp_alerts:
          - exp_labels:
              job: strata
              instance: a:2379
              severity: warning
            exp_annotations:
              summary: "node a:2379 cannot free the disk space of expired or deleted values"
              description: "search the node's log for `cannot reclaim` and `failed to compact`, and fix the cause, such as an unreadable file or a full disk; the node retries by itself"
      - eval_time: 95m
        alertname: StrataReclamationFails
  - name: the nodes fail one by one, and leave service discovery
    interval: 1m
    input_series:
      - series: up{job="strata", instance="a:2379"}
        values: 1x19 stale
      - series: strata_finding{job="strata", instance="a:2379", kind="no-majority"}
        values: 0x10 1x8 stale
      - series: strata_finding{job="strata", instance="a:2379", kind="node-silent"}
        values: 0x4 1x4 0x9 stale
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - labels: '{job="strata", alertname="StrataNodeSilent"}'
            value: 1
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - labels: '{job="strata", alertname="StrataNodeSilent"}'
            value: 1
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{job="strata", alertname="StrataNoMajority"}'
            value: 1
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 21m
        exp_samples:
          - labels: '{job="strata", alertname="StrataNoMajority"}'
            value: 1
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - labels: '{job="strata", alertname="StrataNoMajority"}'
            value: 1
          - labels: '{job="strata", alertname="StrataNoNodeScraped"}'
            value: 1
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 23h
        exp_samples:
          - labels: '{job="strata", alertname="StrataNoNodeScraped"}'
            value: 1
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 25h
  - name: all static targets fail for days
    interval: 1m
    input_series:
      - series: up{job="strata", instance="a:2379"}
        values: 1x4 0x3000
      - series: up{job="strata", instance="b:2379"}
        values: 1x4 0x3000
      - series: strata_finding{job="strata", instance="a:2379", kind="no-majority"}
        values: 0x4 stale
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - labels: '{job="strata", alertname="StrataNoNodeScraped"}'
            value: 1
          - labels: '{job="strata", alertname="StrataNodeNotScraped"}'
            value: 2
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 48h
        exp_samples:
          - labels: '{job="strata", alertname="StrataNoNodeScraped"}'
            value: 1
          - labels: '{job="strata", alertname="StrataNodeNotScraped"}'
            value: 2
  - name: a healthy cluster in a job of another name replaces its nodes, and then fails
    interval: 1m
    input_series:
      - series: up{job="pods", instance="a:2379"}
        values: 1x9 stale
      - series: strata_finding{job="pods", instance="a:2379", kind="no-majority"}
        values: 0x9 stale
      - series: strata_finding{job="pods", instance="b:2379", kind="no-majority"}
        values: _x5 0x24 stale
      - series: up{job="other", instance="c:2379"}
        values: 0x60
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - labels: '{job="pods", alertname="StrataNoNodeScraped"}'
            value: 1
  - name: the job of a healthy cluster is renamed
    interval: 1m
    input_series:
      - series: strata_finding{job="old", instance="a:2379", kind="no-majority"}
        values: 0x9 stale
      - series: strata_finding{job="strata", instance="a:2379", kind="no-majority"}
        values: _x10 0x30
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
  - name: brief problems raise no lasting alert
    interval: 1m
    input_series:
      - series: strata_finding{job="strata", instance="a:2379", kind="no-majority"}
        values: 0x4 stale 0x4 1 0x20
      - series: strata_finding{job="strata", instance="a:2379", kind="node-silent"}
        values: 0x19 1 0x20
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - labels: '{job="strata", alertname="StrataNoMajority"}'
            value: 1
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 21m
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 22m

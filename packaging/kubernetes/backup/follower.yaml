# A continuous backup to S3 (docs/backup.md). Write REPOSITORY=s3://BUCKET/PATH, AWS_ACCESS_KEY_ID,
# AWS_SECRET_ACCESS_KEY, AWS_REGION and, except for AWS, AWS_ENDPOINT_URL to backup.env, and run:
#
#   kubectl create secret generic strata-backup --from-env-file=backup.env
#   kubectl create secret generic strata-admin --from-file=cluster/admin
#   kubectl apply -f packaging/kubernetes/backup
apiVersion: apps/v1
kind: Deployment
metadata:
  name: strata-backup
  labels:
    app.kubernetes.io/name: strata-backup
spec:
  # A repository accepts one follower at a time.
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: strata-backup
  template:
    metadata:
      labels:
        # With the nodes' label, their Services and disruption budget would select this pod.
        app.kubernetes.io/name: strata-backup
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        # It has no probes: it retries by itself, and the cluster reports a backup that lags.
        - name: follower
          # The same as in statefulset.yaml.
          image: stratakv:0.9.0
          args: [backup, follow, $(REPOSITORY), --retain=7d]
          envFrom:
            - secretRef:
                name: strata-backup
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: STRATA_ENDPOINTS
              value: strata.$(POD_NAMESPACE).svc:2379
            - name: STRATA_PROFILE
              value: /etc/strata
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: certificates
              mountPath: /etc/strata
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: strata-admin

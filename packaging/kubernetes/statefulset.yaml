# A StrataKV cluster with TLS and access control. See docs/containers.md for the Secret that it needs,
# and before you scale it down.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: strata
  labels:
    app.kubernetes.io/name: strata
spec:
  # At least 3.
  replicas: 3
  serviceName: strata-peers
  # With OrderedReady, strata-0 would wait for peers that are created only after it is ready.
  podManagementPolicy: Parallel
  # Before Kubernetes 1.34, a Parallel rolling update ignores this: see the readiness probe.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: strata
  template:
    metadata:
      labels:
        app.kubernetes.io/name: strata
    spec:
      automountServiceAccountToken: false
      # The node would warn about STRATA_PORT and similar variables as unknown settings.
      enableServiceLinks: false
      # Time to transfer leadership and flush, even on a slow disk.
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: strata
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: strata
          # Built from packaging/docker/Dockerfile. Replace this with the name in your registry.
          image: stratakv:0.9.0
          command:
            - sh
            - -euc
            - |
              trap exit TERM
              data=/var/lib/strata
              ordinal=${POD_NAME##*-}
              domain=strata-peers.$POD_NAMESPACE.svc:2379
              first=strata-0.$domain second=strata-1.$domain third=strata-2.$domain

              # No node is healthy until all three bootstrap nodes have initialised their volumes.
              # So if one is healthy and this volume is empty, it replaces a volume that was lost.
              cluster_exists() {
                for peer in "$first" "$second" "$third" "strata.$POD_NAMESPACE.svc:2379"; do
                  curl --fail --silent --noproxy '*' --connect-timeout 5 --max-time 30 \
                    --cacert "$STRATA_SECURITY_CA_PATH" "https://$peer/healthz" >/dev/null && return
                done
                return 1
              }

              # The cluster assigns the ID of a store that joins, so later starts must also use --join.
              if [ "$ordinal" -ge 3 ] || { [ ! -e "$data/IDENT" ] && cluster_exists; }; then
                touch "$data/JOINED"
              fi
              if [ -e "$data/JOINED" ]; then
                set -- --join="$first,$second,$third"
              else
                set -- --id=$((ordinal + 1)) --initial-cluster="1=$first,2=$second,3=$third"
              fi
              case $POD_IP in
                *:*) any='[::]' ;;
                *) any=0.0.0.0 ;;
              esac
              exec strata node "$@" --addr="$any:2379" --advertise-addr="$POD_NAME.$domain" \
                --data-dir="$data" --cluster-token="$POD_NAMESPACE"
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # Settings for all nodes (docs/settings.md).
            - name: STRATA_LOG_LEVEL
              value: info
            - name: STRATA_SECURITY_CA_PATH
              value: /etc/strata/ca.pem
            - name: STRATA_SECURITY_CERT_PATH
              value: /etc/strata/cert.pem
            - name: STRATA_SECURITY_KEY_PATH
              value: /etc/strata/key.pem
          ports:
            - name: strata
              containerPort: 2379
          # /metrics responds as soon as the store is open, and needs no client certificate.
          # /healthz fails while a new node waits for its peers, which a restart does not fix.
          startupProbe:
            httpGet:
              path: /metrics
              port: strata
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 5
            # At least 30 minutes to read the Raft log.
            failureThreshold: 900
          livenessProbe:
            httpGet:
              path: /metrics
              port: strata
              scheme: HTTPS
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: strata
              scheme: HTTPS
            # A recreated pod has a new IP address. Cached DNS records, which usually last 30 s, must
            # expire before a rolling update or an eviction stops the next pod.
            initialDelaySeconds: 40
            periodSeconds: 2
            timeoutSeconds: 5
            # Long enough to ignore a leader election.
            failureThreshold: 3
          # The node sizes its caches and queues from the memory limit: see docs/settings.md.
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/strata
            - name: certificates
              mountPath: /etc/strata
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: strata-node
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi

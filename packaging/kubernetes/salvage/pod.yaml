# An idle pod in which `strata backup salvage` can read a surviving volume. See "Recover from a lost
# majority" in docs/containers.md.
apiVersion: v1
kind: Pod
metadata:
  name: salvage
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
    - name: salvage
      # The same as in statefulset.yaml.
      image: stratakv:0.9.0
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: data
          mountPath: /var/lib/strata
        - name: scratch
          mountPath: /out
  volumes:
    - name: data
      persistentVolumeClaim:
        # Replace this with the claim that has survived.
        claimName: data-strata-0
    - name: scratch
      emptyDir: {}

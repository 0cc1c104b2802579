# A region with three replicas tolerates one unavailable pod, however many pods there are.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: strata
  labels:
    app.kubernetes.io/name: strata
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: strata

# Gives each pod the DNS name that it advertises: strata-0.strata-peers.NAMESPACE.svc.
apiVersion: v1
kind: Service
metadata:
  name: strata-peers
  labels:
    app.kubernetes.io/name: strata
spec:
  clusterIP: None
  # A pod becomes ready only after its peers have reached it.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: strata
  ports:
    - name: strata
      port: 2379
---
# The endpoint for clients. They discover the cluster here, then connect to the pods directly.
apiVersion: v1
kind: Service
metadata:
  name: strata
  labels:
    app.kubernetes.io/name: strata
spec:
  selector:
    app.kubernetes.io/name: strata
  ports:
    - name: strata
      port: 2379

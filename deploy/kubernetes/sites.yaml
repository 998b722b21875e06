# Admits sites from outside the Kubernetes cluster. See README.md for instructions.
apiVersion: v1
kind: Service
metadata:
  name: kvs-sites
  labels:
    app.kubernetes.io/name: kvs
spec:
  type: LoadBalancer
  # Keep the sites' addresses, because nodes apply limits to each address.
  externalTrafficPolicy: Local
  selector:
    app.kubernetes.io/name: kvs
    serving: "true"
  ports:
    - name: peer
      port: 7947
      protocol: UDP

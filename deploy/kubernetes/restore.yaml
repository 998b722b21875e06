# The volume of kvs-0, and a pod through which to fill it. See README.md for instructions.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-kvs-0
  labels:
    app.kubernetes.io/name: kvs
# Keep this the same as volumeClaimTemplates in kvs.yaml.
spec:
  accessModes: ["ReadWriteOnce"]
  resources:
    requests:
      storage: 10Gi
---
apiVersion: v1
kind: Pod
metadata:
  name: kvs-restore
spec:
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: restore
      # Any image with tar will do.
      image: debian:bookworm-slim
      command: ["sleep", "infinity"]
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop: ["ALL"]
      volumeMounts:
        - name: data
          mountPath: /var/lib/kvs
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-kvs-0

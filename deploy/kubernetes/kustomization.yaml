# Runs a three-node kvs cluster on Kubernetes. See README.md for instructions.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - kvs.yaml

images:
  - name: kvs
    newName: kvs
    newTag: latest

configMapGenerator:
  - name: kvs-config
    files:
      - kvs.toml

# Keep the names stable, because nodes reload changed keys without a restart.
secretGenerator:
  - name: kvs-keys
    files:
      - keys/ca.pem
      - keys/gossip.key
      - keys/kvs-0.pem
      - keys/kvs-0-key.pem
      - keys/kvs-1.pem
      - keys/kvs-1-key.pem
      - keys/kvs-2.pem
      - keys/kvs-2-key.pem
      - keys/kvs-3.pem
      - keys/kvs-3-key.pem
      - keys/kvs-4.pem
      - keys/kvs-4-key.pem
    options:
      disableNameSuffixHash: true
  - name: kvs-admin
    files:
      - keys/ca.pem
      - keys/ops.key
    options:
      disableNameSuffixHash: true
  - name: kvs-token-keys
    files:
      - keys/ops.pub.pem
    options:
      disableNameSuffixHash: true

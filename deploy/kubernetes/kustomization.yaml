# Three nodes of kvs in Kubernetes. Build the image (deploy/docker/Dockerfile) and push it to where
# your cluster finds it, and name it below. Then, in this directory:
#
#   kvs cluster init --dir keys --host kvs --node kvs-0=kvs-0.kvs-nodes \
#       --node kvs-1=kvs-1.kvs-nodes --node kvs-2=kvs-2.kvs-nodes
#   kubectl apply --kustomize .
#
# makes the keys once and starts the nodes. Clients in the same namespace use https://kvs:8080, with
# the authority in keys/ca.pem and tokens that `kvs token new --key keys/ops.key` makes. Keep `keys`:
# whoever has it owns the cluster.
#
# More nodes: run both again with a --node for each, their certificates below, and `replicas` raised.
# Fewer: first let a node leave (`kvs leave NAME` there), then lower `replicas`.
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

# nodes read changed keys again by themselves, so these names stay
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
    options:
      disableNameSuffixHash: true
  - name: kvs-token-keys
    files:
      - keys/ops.pub.pem
    options:
      disableNameSuffixHash: true

# Runs a three-node kvs cluster on Kubernetes. Build deploy/docker/Dockerfile, push the image to
# your registry and set its name below. Then generate the keys and deploy from this directory:
#
#   kvs cluster init --dir keys --host kvs --node kvs-0=kvs-0.kvs-nodes \
#       --node kvs-1=kvs-1.kvs-nodes --node kvs-2=kvs-2.kvs-nodes
#   kubectl apply --kustomize .
#
# Clients in the same namespace connect to https://kvs:8080 using the CA in keys/ca.pem and a token
# from `kvs token new --key keys/ops.key`. Keep `keys` safe: it gives full control of the cluster.
#
# The job kvs-quorum makes the first three pods the voters of the strong keys. It needs the admin key
# in the secret kvs-admin, which you can delete once the job has finished.
#
# To scale up, list the new certificates below, raise `replicas`, and rerun both commands with a
# --node for every node. To scale down, run `kvs leave NAME` on the node, then lower `replicas`.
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

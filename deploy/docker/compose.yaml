# Runs a three-node kvs cluster on one machine:
#
#   docker build -f deploy/docker/Dockerfile -t kvs .
#   docker compose -f deploy/docker/compose.yaml up --detach
#   docker compose -f deploy/docker/compose.yaml run --rm kvs put greeting hello
#
# On first start, the `keys` service runs `kvs cluster init` and saves the certificates, secrets and
# configuration in a volume, and the `quorum` service names the voters of the strong keys. From the
# host, connect to https://127.0.0.1:8081 (or 8082 or 8083) with a token and the CA from that volume.
# For multiple hosts, use deploy/cluster.sh or deploy/kubernetes.

x-node: &node
  image: ${KVS_IMAGE:-kvs}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Allow 5 s for in-flight requests, plus time to close the database.
  stop_grace_period: 60s
  depends_on:
    keys:
      condition: service_completed_successfully

services:
  keys:
    image: ${KVS_IMAGE:-kvs}
    # New volumes are owned by root.
    user: root
    entrypoint:
      - sh
      - -c
      - >-
        kvs cluster init --dir /cluster --host localhost --host 127.0.0.1
        --node kvs-1=kvs-1 --node kvs-2=kvs-2 --node kvs-3=kvs-3
        && chown -R kvs:kvs /cluster/hosts/*
    volumes: &keys
      - keys:/cluster
      - kvs-1-etc:/cluster/hosts/kvs-1
      - kvs-2-etc:/cluster/hosts/kvs-2
      - kvs-3-etc:/cluster/hosts/kvs-3

  kvs-1:
    <<: *node
    hostname: kvs-1
    environment: { KVS_URL: "https://kvs-1:8080", KVS_CA: /etc/kvs/ca.pem }
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["kvs-1-etc:/etc/kvs:ro", "kvs-1-data:/var/lib/kvs"]

  kvs-2:
    <<: *node
    hostname: kvs-2
    environment: { KVS_URL: "https://kvs-2:8080", KVS_CA: /etc/kvs/ca.pem }
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["kvs-2-etc:/etc/kvs:ro", "kvs-2-data:/var/lib/kvs"]

  kvs-3:
    <<: *node
    hostname: kvs-3
    environment: { KVS_URL: "https://kvs-3:8080", KVS_CA: /etc/kvs/ca.pem }
    ports: ["127.0.0.1:8083:8080"]
    volumes: ["kvs-3-etc:/etc/kvs:ro", "kvs-3-data:/var/lib/kvs"]

  quorum:
    image: ${KVS_IMAGE:-kvs}
    user: root
    depends_on: [kvs-1, kvs-2, kvs-3]
    entrypoint:
      - sh
      - -c
      - |
        export KVS_TOKEN=$$(kvs token new --key /cluster/ops.key --scope admin --expires 1d)
        # The read succeeds with any working quorum. `init` never replaces one that is down.
        until kvs ls strong/kvs --consistency quorum >/dev/null 2>&1 ||
          kvs quorum init kvs-1,kvs-2,kvs-3; do
          sleep 1
        done
    environment: &client { KVS_URL: "https://kvs-1:8080", KVS_CA: /cluster/ca.pem }
    volumes: *keys

  # A client with an admin token: `docker compose run --rm kvs status`
  kvs:
    image: ${KVS_IMAGE:-kvs}
    profiles: [client]
    user: root
    entrypoint:
      - sh
      - -c
      - KVS_TOKEN=$$(kvs token new --key /cluster/ops.key --scope admin --expires 10m) exec kvs "$$@"
      - kvs
    environment: *client
    volumes: *keys

volumes:
  keys:
  kvs-1-etc:
  kvs-2-etc:
  kvs-3-etc:
  kvs-1-data:
  kvs-2-data:
  kvs-3-data:

# To build the image from source, run this in the repository root:
#
#   docker build -f deploy/docker/Dockerfile -t kvs .
#
# That takes about 40 minutes on two cores. To use a binary prebuilt for Debian 12 instead,
# pass its directory as the build context. An unpacked release archive also supplies the libraries'
# notices, which you need if you publish the image:
#
#   docker build -f deploy/docker/Dockerfile -t kvs --build-arg PROGRAM=built DIRECTORY
#
# Requires BuildKit, which skips unused stages. See compose.yaml for a three-node cluster.
#
# A site needs only its join string. It listens on loopback, so it shares the host's network here:
#
#   KVS_JOIN=$(cat shop-7.join) docker run --detach --env KVS_JOIN --network host -v kvs:/var/lib/kvs kvs
#
# Its port serves only what you grant, as with --env KVS_ANONYMOUS_SCOPES="read:prices write:shops/7".
# To manage it, run: docker exec CONTAINER kvs status --url unix:/var/lib/kvs/data/kvs.sock
ARG PROGRAM=compiled

FROM rust:1.100-bookworm AS compiled
WORKDIR /kvs
COPY deploy/release/prepare.sh deploy/release/
COPY Cargo.toml Cargo.lock ./
RUN deploy/release/prepare.sh
COPY . .
RUN deploy/release/dist.sh /program && strip /program && install -D -m 644 -t /licences LICENSE-*

FROM scratch AS built
COPY kvs /program
WORKDIR /licences
COPY LICENSE-* THIRD-PARTY* ./

# hadolint ignore=DL3006
FROM ${PROGRAM} AS program

FROM debian:bookworm-slim
RUN useradd --uid 65532 --home-dir /var/lib/kvs --no-create-home --shell /usr/sbin/nologin kvs \
    && install -d -o kvs -g kvs -m 700 /etc/kvs /var/lib/kvs
COPY --from=program /program /usr/local/bin/kvs
COPY --from=program /licences /usr/share/doc/kvs

# The node only writes to /var/lib/kvs, so everything else can be read-only.
USER 65532:65532
VOLUME /var/lib/kvs
EXPOSE 8080/tcp 7946/udp 7947/udp

# The health check connects using KVS_URL and KVS_CA.
HEALTHCHECK --interval=10s --start-period=10s CMD ["kvs", "status", "--health", "live"]

# kvs handles SIGTERM gracefully even as PID 1, so it needs no init process.
ENTRYPOINT ["kvs"]
CMD ["serve", "--config", "/etc/kvs/kvs.toml"]

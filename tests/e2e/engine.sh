# shellcheck shell=bash
# Helpers that connect to a running Docker daemon or start one.
#
# Sets `docker` to a client that supports BuildKit. The sourcing script must define `cannot` to
# report a missing prerequisite, and call stop_engine on exit.

# shellcheck source=tests/e2e/skip.sh
. tests/e2e/skip.sh

docker=docker engine='' engine_log=''
# Debian's client includes BuildKit; others need a plugin.
if [[ -x /usr/bin/docker ]]; then docker=/usr/bin/docker; fi
export DOCKER_BUILDKIT=1

start_engine() {
    [[ $(id -u) == 0 ]] || cannot "root is required"
    if $docker info >/dev/null 2>&1; then return; fi
    command -v dockerd >/dev/null || cannot "dockerd is missing (apt-get install docker.io)"
    engine_log=$(mktemp)
    dockerd >"$engine_log" 2>&1 &
    engine=$!
    for _ in {1..60}; do
        if $docker info >/dev/null 2>&1; then return; fi
        sleep 0.5
    done
    cannot "Docker failed to start: $(tail -n 1 "$engine_log")"
}

# Pulls the Debian base image, or builds it with debootstrap if the registry is unreachable.
need_debian() {
    local base root
    base=$(sed -n 's/^FROM \(debian:.*\)/\1/p' deploy/docker/Dockerfile)
    if $docker image inspect "$base" >/dev/null 2>&1; then return; fi
    if timeout 60 $docker pull --quiet "$base" >/dev/null 2>&1; then return; fi
    command -v debootstrap >/dev/null || cannot "cannot pull $base, and debootstrap is missing"
    root=$(mktemp -d)
    debootstrap --variant=minbase bookworm "$root" >/dev/null || cannot "debootstrap failed"
    tar -C "$root" -c . | $docker import - "$base" >/dev/null
    rm -rf "$root"
}

stop_engine() {
    if [[ -n $engine ]]; then
        kill "$engine"
        wait "$engine" || true
        rm -f "$engine_log"
    fi
}

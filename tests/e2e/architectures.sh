#!/usr/bin/env bash
# Runs the packages for x86-64 and arm64 as sites of an x86-64 cluster.
#
#   tests/e2e/architectures.sh DIR
#
# DIR has the output of deploy/release/package.sh for both. Requires an x86-64 machine.
# Exit status: 0 passed, 1 failed, 2 usage error or missing tool.
set -euo pipefail
[[ $# == 1 && -d $1 ]] || { printf 'usage: tests/e2e/architectures.sh DIR\n' >&2; exit 2; }
packages=$(realpath "$1")
# shellcheck source=deploy/release/prepare.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/release/prepare.sh"

work=$(mktemp -d) base=18381 site=''
idle_megabytes_max=40
cluster() { "$kvs_root/deploy/local.sh" "$@" --dir "$work/cluster" >/dev/null; }
fail() {
    printf 'architectures.sh: %s\n' "$*" >&2
    tail -n 10 "$work/log" >&2 || true
    exit 1
}
kill_site() { [[ -z $site ]] || { kill -KILL "$site" && wait "$site"; } 2>/dev/null || true; }
trap 'kill_site; cluster wipe || true; rm -rf "$work"' EXIT
cd "$work"

eventually() {
    local end=$((SECONDS + 120))
    until "$@" &>/dev/null; do
        ((SECONDS < end)) || fail "timed out: $*"
        sleep 0.2
    done
}

# unpack ARCH DEBIAN_ARCH: creates the program ./ARCH.
unpack() {
    prepare_architecture "$1"
    dpkg-deb --extract "$packages"/*_"$2".deb "$2"
    dpkg-deb --field "$packages"/*_"$2".deb Architecture Depends
    tar -xf "$packages"/*-"$1"-linux.tar.gz
    cmp "$2/usr/bin/kvs" kvs-*-"$1"-linux/kvs || fail "the archive and the package differ"
    make_runnable "$work/$2/usr/bin/kvs" "$1"
}

on_hub() { ./x86_64 --url "http://127.0.0.1:$base" "$@"; }
on_site() { "./$arch" --url "http://127.0.0.1:$((base + 9))" "$@"; }
has() { "$1" get "$2" | cmp - "$3"; }

start_site() {
    "./$arch" serve --join shop.join --data-dir "$1" --anonymous-scopes admin \
        --set "http.listen=127.0.0.1:$((base + 9))" &>>log &
    site=$!
    eventually on_site sync
}

write_config() {
    curl --no-progress-meter --fail --fail-early --parallel --request PUT --data-binary @small \
        "http://127.0.0.1:$base/kv/config/[1-$1]" >/dev/null
}

megabytes() { awk -v name="$1:" '$1 == name { printf "%.0f", $2 * 1024 / 1e6 }' "/proc/$site/status"; }

report_memory() {
    # The allocator takes ten seconds to return what has been freed.
    sleep 20
    printf 'idle site %s: %d MB, of which %d are pages of the program\n' \
        "$1" "$(megabytes VmRSS)" "$(megabytes RssFile)"
}

(cd "$packages" && sha256sum --check SHA256SUMS)
unpack x86_64 amd64
# The archive has no source, so its scripts must not need any.
"$(echo kvs-*-x86_64-linux)"/deploy/demo.sh --bin "$work/x86_64" --dir "$work/demo" \
    --http-base "$base" --down &>>log || fail "the demo in the archive does not work"
unpack aarch64 arm64
head -c 100 /dev/urandom >small
head -c 3000000 /dev/urandom >large
cluster up --bin amd64/usr/bin/kvs --http-base "$base"
write_config 1000

arch=aarch64
on_hub put files/large <large >/dev/null
on_hub site add arm --read config --read files --write shop --write strong/shop >shop.join 2>>log
start_site data
eventually has on_site files/large large
has on_site config/1000 small
on_site put shop/large <large >/dev/null
on_site put strong/shop/small <small >/dev/null
eventually has on_hub shop/large large
has on_hub strong/shop/small small
printf 'the arm64 site has its share, and its local and strong writes have arrived\n'
kill_site
on_hub put config/missed <small >/dev/null
start_site data
eventually has on_site config/missed small
kill_site
./x86_64 verify --data-dir data >/dev/null
printf 'it has caught up after a kill, and the x86-64 build can verify its data\n'

arch=x86_64
on_hub site add x86 --read config >shop.join 2>>log
start_site other-data
report_memory 'with 1,000 keys'
(($(megabytes VmRSS) <= idle_megabytes_max)) || fail "that is more than $idle_megabytes_max MB"
for _ in {1..10}; do write_config 10000; done
on_site sync >/dev/null
report_memory 'after 100,000 writes to 10,000 keys'

#!/usr/bin/env bash
# Builds the binary for packages and images, with profile-guided optimisation.
#
#   deploy/release/dist.sh [--arch ARCH] [--no-install] FILE
#
#   FILE          where to write the binary
#   --arch ARCH   x86_64 or aarch64 (default: this machine's); the other one is cross-compiled, and
#                 trained under qemu
#   --no-install  list missing dependencies and exit instead of installing them
#
# It runs deploy/release/train.sh on an instrumented build, and builds kvs again with the resulting profile.
# That varies from run to run, so no two binaries are identical.
# Exit status: 0 success, 1 failure, 2 usage error or missing dependency.
set -euo pipefail

# Cargo calls this script in place of rustc, but only for our crates. RUSTFLAGS would also rebuild
# every dependency for the second build.
if [[ ${KVS_DIST_FLAG:-} ]]; then
    if [[ " $* " == *' --crate-name kvs'* ]]; then exec "$@" "$KVS_DIST_FLAG"; fi
    exec "$@"
fi

usage() {
    printf 'dist.sh: %s (deploy/release/dist.sh --help)\n' "$*" >&2
    exit 2
}

arch=$(uname -m) file='' options=()
while (($# > 0)); do
    case $1 in
        -h | --help)
            sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//'
            exit 0
            ;;
        --no-install) options+=(--no-install) ;;
        --arch)
            [[ ${2:-} ]] || usage "--arch needs a value"
            arch=$2 && shift
            ;;
        -*) usage "unknown option \"$1\"" ;;
        *) file=$(realpath -m "$1") ;;
    esac
    shift
done
[[ $file && ! -d $file ]] || usage "name the file to write"

# shellcheck source=deploy/release/prepare.sh
. "$(dirname "${BASH_SOURCE[0]}")/prepare.sh"
prepare "${options[@]}"
cd "$kvs_root"
prepare_architecture "$arch"
prepare_rust_target
prepare_profdata

if [[ $arch != "$(uname -m)" ]]; then
    linker=CARGO_TARGET_${arch^^}_UNKNOWN_LINUX_GNU_LINKER
    export "$linker=${cross}gcc" CXX=${cross}g++ TARGET_CXX=$kvs_root/deploy/release/unity.sh
fi
# jemalloc refuses to start if the kernel's pages are larger than those it was built for, and arm64
# kernels use up to 64 KiB.
if [[ $arch == aarch64 ]]; then export JEMALLOC_SYS_WITH_LG_PAGE=16; fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
built=$CARGO_TARGET_DIR/$triple/release/kvs

# build FLAG: builds $built, passing FLAG to rustc.
build() {
    local selected=(--locked --release --target "$triple")
    # Cargo does not know that the flag has changed. Every other crate of ours depends on this one.
    cargo clean --quiet "${selected[@]}" --package kvs-core
    KVS_DIST_FLAG=$1 RUSTC_WORKSPACE_WRAPPER=$kvs_root/deploy/release/dist.sh \
        cargo build "${selected[@]}" --bin kvs
}

build "-Cprofile-generate=$work/counts"
make_runnable "$built" "$work/kvs"
# An emulator is about ten times slower.
deploy/release/train.sh "$work/kvs" ${emulator:+1000}
"$profdata" merge --output "$work/profile" "$work/counts"
build "-Cprofile-use=$work/profile"
install -D "$built" "$file"

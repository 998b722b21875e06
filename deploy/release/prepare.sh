#!/usr/bin/env bash
# Installs the build dependencies on Debian or Ubuntu and sets up the build environment.
#
#   deploy/release/prepare.sh [--no-install]
#
# Packages that are already installed are left alone.
#   --no-install   list missing dependencies and exit instead of installing them
# Other scripts source this file and call `prepare` with the same options.
#
# Exit status: 0 ready, 2 a dependency is missing (the output shows how to install it).
set -euo pipefail

kvs_root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
kvs_tools=${HOME:-}/.cache/kvs/tools
prepare_install=1
prepare_updated=0
# With --no-install, collect the missing items and their install commands to print at the end.
prepare_missing=()
prepare_commands=()

prepare_say() { printf 'prepare: %s\n' "$*"; }

# prepare_stop PROBLEM COMMAND...: prints a problem and the commands that fix it, then exits.
prepare_stop() {
    printf 'prepare: %s\n' "$1" >&2
    shift
    if (($# > 0)); then
        printf 'prepare: run this, then try again:\n' >&2
        printf '    %s\n' "$@" >&2
    fi
    exit 2
}

# prepare_note MISSING COMMAND...: records a missing item for the final report.
prepare_note() {
    prepare_missing+=("$1")
    shift
    prepare_commands+=("$@")
}

# Sets up the build environment. Do not set compilers or flags here: plain `cargo` would not see
# them, and would rebuild everything.
build_environment() {
    : "${HOME:?must be set: the build caches are stored there}"
    export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$kvs_root/target}"
    mark_other_clone
    local cargo_bin="${CARGO_HOME:-$HOME/.cargo}/bin"
    if ! command -v cargo >/dev/null && [[ -x $cargo_bin/cargo ]]; then
        export PATH="$cargo_bin:$PATH"
    fi
}

# Clones may share a target directory. Cargo only compares mtimes, so it could
# mistake another clone's output for ours. Force a rebuild of our crates if another clone built last.
mark_other_clone() {
    local mark="$CARGO_TARGET_DIR/.built-from"
    if [[ -f $mark && $(<"$mark") != "$kvs_root" ]]; then
        find "$kvs_root/src" "$kvs_root/tests" -name '*.rs' -exec touch {} +
    fi
    mkdir -p "$CARGO_TARGET_DIR"
    printf '%s\n' "$kvs_root" >"$mark"
}

# Runs a command as root; fails if this user cannot become root.
as_root() {
    if [[ $(id -u) == 0 ]]; then
        "$@"
    elif command -v sudo >/dev/null && { sudo -n true 2>/dev/null || [[ -t 0 ]]; }; then
        sudo "$@"
    else
        return 1
    fi
}

can_compile() {
    local dir status=0
    dir=$(mktemp -d)
    printf '#include <vector>\nint main() { return 0; }\n' >"$dir/probe.cc"
    c++ "$dir/probe.cc" -o "$dir/probe" >/dev/null 2>&1 || status=1
    printf 'int main(void) { return 0; }\n' >"$dir/probe.c"
    cc "$dir/probe.c" -o "$dir/probe" >/dev/null 2>&1 || status=1
    rm -rf "$dir"
    return "$status"
}

# Generating RocksDB's bindings at build time requires libclang and clang's own headers.
has_libclang() {
    compgen -G "${LIBCLANG_PATH:-/nonexistent}/libclang*.so*" >/dev/null ||
        [[ -f ${LIBCLANG_PATH:-/nonexistent} ]] ||
        compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null ||
        compgen -G '/usr/lib/*-linux-gnu/libclang-[0-9]*.so*' >/dev/null ||
        compgen -G '/usr/lib64/libclang.so*' >/dev/null ||
        compgen -G '/usr/lib/libclang.so*' >/dev/null ||
        compgen -G '/usr/local/lib/libclang.so*' >/dev/null || return 1
    [[ -n ${BINDGEN_EXTRA_CLANG_ARGS:-} ]] ||
        compgen -G '/usr/lib/llvm-*/lib/clang/*/include/stddef.h' >/dev/null ||
        compgen -G '/usr/lib*/clang/*/include/stddef.h' >/dev/null ||
        compgen -G '/usr/local/lib/clang/*/include/stddef.h' >/dev/null
}

# Prints the libclang packages to install: the distribution's default version, or the newest.
libclang_packages() {
    local version lib
    version=$(apt-cache depends libclang-dev 2>/dev/null |
        sed -n 's/.*Depends: libclang-\([0-9]\{1,\}\)-dev.*/\1/p' | head -n 1)
    if [[ -z $version ]]; then
        version=$(apt-cache pkgnames libclang-common- 2>/dev/null |
            sed -n 's/^libclang-common-\([0-9]\{1,\}\)-dev$/\1/p' | sort -n | tail -n 1)
    fi
    [[ -n $version ]] || return 1
    lib=$(apt-cache pkgnames "libclang1-$version" | grep -E "^libclang1-$version(t64)?\$" |
        sort | tail -n 1) || return 1
    printf '%s\n' "$lib" "libclang-common-$version-dev"
}

has_ca_certificates() {
    [[ -s ${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt} ]] || [[ -s /etc/pki/tls/cert.pem ]]
}

# Prints the missing packages. `libclang` is a placeholder for the library and its headers.
missing_packages() {
    { can_compile && command -v make >/dev/null; } || echo build-essential
    has_libclang || echo libclang
    command -v patch >/dev/null || echo patch
    command -v git >/dev/null || echo git
    command -v curl >/dev/null || echo curl
    has_ca_certificates || echo ca-certificates
}

apt_get() {
    DEBIAN_FRONTEND=noninteractive as_root env DEBIAN_FRONTEND=noninteractive apt-get "$@" </dev/null
}

update_package_lists() {
    if ((prepare_updated)); then return 0; fi
    prepare_updated=1
    prepare_say "updating apt's package lists (apt-get update)"
    apt_get update -q >/dev/null || prepare_say "apt-get update failed; continuing with the existing lists"
}

# Expands `libclang` to this distribution's package names.
named_packages() {
    local name
    for name in "$@"; do
        if [[ $name == libclang ]]; then
            libclang_packages || echo libclang-dev
        else
            echo "$name"
        fi
    done
}

prepare_packages() {
    local missing=() names=() command_line root_note=
    if [[ $(id -u) != 0 ]]; then root_note='    # as root'; fi
    mapfile -t missing < <(missing_packages)
    if ((${#missing[@]} == 0)); then
        prepare_say "found compiler, libclang, patch, git and curl"
        return
    fi
    if ! command -v apt-get >/dev/null; then
        prepare_stop "missing: ${missing[*]}, and this system has no apt-get. Install a C and C++ \
compiler, libclang with its headers, patch, git and curl with your system's package manager"
    fi
    mapfile -t names < <(named_packages "${missing[@]}")
    command_line="apt-get install --no-install-recommends ${names[*]}"
    if ((!prepare_install)); then
        prepare_note "${missing[*]}" "apt-get update$root_note" "$command_line$root_note"
        return
    fi
    if [[ $(id -u) != 0 ]] && ! as_root true; then
        prepare_stop "missing: ${missing[*]}; installing them needs root, and sudo does not work here" \
            "apt-get update$root_note" "$command_line$root_note"
    fi
    update_package_lists
    mapfile -t names < <(named_packages "${missing[@]}")
    command_line="apt-get install --no-install-recommends ${names[*]}"
    prepare_say "installing ${names[*]}"
    apt_get install -q -y --no-install-recommends "${names[@]}" >/dev/null ||
        prepare_stop "apt-get install failed (no network?)" "apt-get update$root_note" \
            "$command_line$root_note"
    mapfile -t missing < <(missing_packages)
    ((${#missing[@]} == 0)) ||
        prepare_stop "installed, but still not usable: ${missing[*]}" "$command_line"
}

may_use_apt() { ((prepare_install)) && command -v apt-get >/dev/null; }

# install_optional PACKAGE COMMAND...: installs PACKAGE unless one of the commands exists. A failure
# is not fatal: CI skips the checks that need the package, and lists them.
install_optional() {
    local package=$1 name
    for name in "${@:2}"; do
        if command -v "$name" >/dev/null; then return 0; fi
    done
    if may_use_apt && as_root true; then
        update_package_lists
        prepare_say "installing $package"
        # Only the download has a timeout, because interrupting the installation is unsafe.
        as_root timeout 600 apt-get install -q -y --download-only --no-install-recommends "$package" \
            >/dev/null 2>&1 </dev/null &&
            apt_get install -q -y --no-install-recommends "$package" >/dev/null 2>&1 && return 0
    fi
    prepare_say "continuing without $package"
}

conda_client() { type -P micromamba || type -P mamba || type -P conda; }

# conda_create DIR PACKAGE...: replaces DIR with an environment that has these packages from conda-forge.
conda_create() {
    local client
    client=$(conda_client) || return 1
    rm -rf "$1"
    timeout --foreground 300 "$client" create --yes --quiet --prefix "$1" --override-channels \
        --channel conda-forge "${@:2}" </dev/null >/dev/null
}

# install_tool NAME VERSION: installs a cargo tool into the cache, from conda-forge if possible.
install_tool() {
    local build="$HOME/.cache/kvs/tools-build" status=0
    if conda_create "$kvs_tools/$1" "$1==$2" 2>/dev/null; then
        mkdir -p "$kvs_tools/bin" && ln -sf "../$1/bin/$1" "$kvs_tools/bin/"
        return
    fi
    prepare_say "compiling $1 into $kvs_tools; this takes a few minutes"
    # These tools run for seconds but take minutes to build, so favour build time.
    CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_PROFILE_RELEASE_LTO=off \
        CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_TARGET_DIR="$build" \
        cargo install "$1" --version "$2" --locked --quiet --force --root "$kvs_tools" || status=$?
    rm -rf "$build"
    return "$status"
}

# Installs cargo-deb, which builds the Debian package.
prepare_cargo_deb() {
    local version=3.8.0
    local install="cargo install cargo-deb --version $version --locked --root $kvs_tools"
    if command -v cargo-deb >/dev/null || [[ -x $kvs_tools/bin/cargo-deb ]]; then return 0; fi
    ((prepare_install)) || prepare_stop "missing: cargo-deb" "$install"
    install_tool cargo-deb "$version" || prepare_stop "could not install cargo-deb" "$install"
}

# require PACKAGE COMMAND: installs PACKAGE unless COMMAND exists, or exits.
require() {
    install_optional "$@"
    command -v "$2" >/dev/null || prepare_stop "missing: $2" "apt-get install $1"
}

# Installs the tools for architecture $1. Sets `triple` to its name in Rust, `cross` to the prefix of
# its compilers and binutils, and `emulator` to the command that runs its programs here.
prepare_architecture() {
    [[ $1 == x86_64 || $1 == aarch64 ]] ||
        prepare_stop "the architecture must be x86_64 or aarch64, not \"$1\""
    triple=$1-unknown-linux-gnu cross='' emulator=''
    if [[ $1 == "$(uname -m)" ]]; then return 0; fi
    cross=$1-linux-gnu- emulator="qemu-$1 -L /usr/$1-linux-gnu"
    require "g++-${1/_/-}-linux-gnu" "${cross}g++"
    require qemu-user "qemu-$1"
}

# make_runnable BINARY SCRIPT: writes a script that runs a binary of the prepared architecture.
make_runnable() {
    printf '#!/usr/bin/env bash\nexec %s %q "$@"\n' "$emulator" "$1" >"$2"
    chmod +x "$2"
}

# Installs Rust's standard library for the prepared architecture.
prepare_rust_target() {
    if [[ -d $(rustc --print target-libdir --target "$triple") ]]; then return 0; fi
    if ((prepare_install)) && rustup target add "$triple"; then return 0; fi
    prepare_stop "missing: Rust's standard library for $triple" "rustup target add $triple"
}

# Sets `profdata` to an llvm-profdata of the same version as rustc's LLVM; others may not read its
# files.
prepare_profdata() {
    local version bundled
    version=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    bundled=$(rustc --print target-libdir)/../bin/llvm-profdata
    profdata=llvm-profdata-$version
    if command -v "$profdata" >/dev/null; then return 0; fi
    if [[ ! -x $bundled ]] && ((prepare_install)); then rustup component add llvm-tools || true; fi
    if [[ -x $bundled ]]; then profdata=$bundled; else require "llvm-$version" "$profdata"; fi
}

# Succeeds if the active toolchain is at least version $1.
rust_is_new_enough() {
    local have
    have=$(cd "$kvs_root" && rustc --version 2>/dev/null | sed -n 's/^rustc \([0-9.]*\).*/\1/p')
    [[ -n $have ]] && command -v cargo >/dev/null &&
        [[ $(printf '%s\n' "$1" "$have" | sort -V | head -n 1) == "$1" ]]
}

prepare_rust() {
    local wanted
    local install="curl --proto =https --tlsv1.2 -fsSL https://sh.rustup.rs |
        sh -s -- -y --profile minimal -c rustfmt -c clippy --no-modify-path"
    wanted=$(sed -n 's/^rust-version *= *"\(.*\)"/\1/p' "$kvs_root/Cargo.toml")
    if ! rust_is_new_enough "$wanted"; then
        if command -v rustup >/dev/null; then
            install="rustup toolchain install stable --profile minimal -c rustfmt -c clippy"
        fi
        if ((!prepare_install)); then
            prepare_note "Rust $wanted or newer" "$install"
            return
        fi
        prepare_say "installing Rust (stable; kvs needs $wanted or newer) with rustup"
        bash -o pipefail -c "$install" </dev/null ||
            prepare_stop "installing Rust failed; see above (no network?). Install Rust $wanted or newer, \
with rustup (https://rustup.rs) or another way, so that \`cargo\` is on the PATH" "$install"
        build_environment
        # A rustup override or default may still select an older toolchain.
        if ! rust_is_new_enough "$wanted"; then export RUSTUP_TOOLCHAIN=stable; fi
        rust_is_new_enough "$wanted" || prepare_stop "the active toolchain is still older than $wanted" "$install"
    fi
    prepare_say "found $(cd "$kvs_root" && rustc --version)"
}

# Makes later builds link conda-forge's RocksDB instead of compiling it, if a conda client is installed
# and KVS_ROCKSDB is not `source`. Such a binary runs only on this machine.
use_prebuilt_rocksdb() {
    local version dir
    version=$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p}' "$kvs_root/Cargo.lock")
    dir=$HOME/.cache/kvs/rocksdb-$version
    if [[ ${KVS_ROCKSDB:-} == source || ${ROCKSDB_LIB_DIR:-} || -f $dir.failed ]]; then return 0; fi
    # In these cases, RUSTFLAGS could not pass the directory to the linker.
    if [[ ${CARGO_ENCODED_RUSTFLAGS:-} || $dir == *[[:space:],:]* ]]; then return 0; fi
    if [[ ! -f $dir/complete ]]; then
        conda_client >/dev/null || return 0
        ((prepare_install)) || return 0
        prepare_say "downloading RocksDB $version from conda-forge"
        if ! conda_create "$dir" "rocksdb=$version=*default*"; then
            prepare_say "that failed, so RocksDB will be compiled; to try again, delete $dir.failed"
            install -D /dev/null "$dir.failed"
            return 0
        fi
        touch "$dir/complete"
    fi
    prepare_say "using the RocksDB in $dir; set KVS_ROCKSDB=source to compile it instead"
    # RUSTFLAGS replaces the flags in .cargo/config.toml.
    export ROCKSDB_LIB_DIR=$dir/lib RUSTFLAGS="${RUSTFLAGS:---cfg tokio_unstable} -Clink-arg=-Wl,-rpath,$dir/lib"
}

# Installs dependencies and sets up the environment, or exits with status 2.
prepare() {
    while (($# > 0)); do
        case $1 in
            --no-install) prepare_install=0 ;;
            *) prepare_stop "unknown option $1 (known: --no-install)" ;;
        esac
        shift
    done
    build_environment
    prepare_packages
    prepare_rust
    if ((${#prepare_missing[@]} > 0)); then
        local list
        printf -v list '; %s' "${prepare_missing[@]}"
        prepare_stop "missing, and not installed because of --no-install: ${list#; }" \
            "${prepare_commands[@]}"
    fi
}

if [[ ${BASH_SOURCE[0]} == "$0" ]]; then
    case ${1:-} in
        -h | --help)
            sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//'
            exit 0
            ;;
    esac
    prepare "$@"
    prepare_say "ready; build with: cargo build --release"
fi

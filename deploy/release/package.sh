#!/usr/bin/env bash
# Builds the release artifacts: a Debian package, an archive and their checksums.
#
#   deploy/release/package.sh [--out DIR] [--arch ARCH] [--bin PATH] [--no-install]
#
#   --out DIR     output directory (default: dist)
#   --arch ARCH   x86_64 or aarch64 (default: this machine's)
#   --bin PATH    package this binary instead of building one with deploy/release/dist.sh
#   --no-install  list missing dependencies and exit instead of installing them
#
# The package installs a systemd service with a dedicated user, a single-node configuration, man
# pages and shell completions. The archive also includes the deployment scripts and samples. The same
# commit and binary always give the same files. Requires a git checkout.
# Exit status: 0 success, 1 failure, 2 usage error or missing dependency.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
out=dist arch=$(uname -m) program='' options=()
while (($# > 0)); do
    case $1 in
        -h | --help)
            sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//'
            exit 0
            ;;
        --no-install) options+=(--no-install) ;;
        --out | --arch | --bin)
            [[ -n ${2:-} ]] || {
                printf 'package.sh: %s needs a value\n' "$1" >&2
                exit 2
            }
            case $1 in
                --out) out=$2 ;;
                --arch) arch=$2 ;;
                --bin) program=$(realpath "$2") ;;
            esac
            shift
            ;;
        *)
            printf 'package.sh: unknown option "%s" (deploy/release/package.sh --help)\n' "$1" >&2
            exit 2
            ;;
    esac
    shift
done
mkdir -p "$out"
out=$(realpath "$out")

# shellcheck source=deploy/release/prepare.sh
. "$root/deploy/release/prepare.sh"
prepare "${options[@]}"
cd "$root"
prepare_architecture "$arch"
prepare_cargo_deb
PATH=$PATH:$HOME/.cache/kvs/tools/bin

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git ls-files -z --error-unmatch README.md CHANGELOG.md LICENSE-* certs deploy src/clients >"$work/tracked" || exit 2
if [[ -z $program ]]; then
    program=$work/program
    deploy/release/dist.sh --arch "$arch" "${options[@]}" "$program"
fi
umask 022
# cargo-deb looks for build output here.
export CARGO_TARGET_DIR=$work
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || echo 0)}
export SOURCE_DATE_EPOCH
built=$work/$triple/release
mkdir -p "$built/shell"
"${cross}strip" -o "$built/kvs" "$program"
make_runnable "$built/kvs" "$work/kvs"

"$work/kvs" man | gzip -9n >"$built/kvs.1.gz"
"$work/kvs" completions bash >"$built/shell/kvs"
"$work/kvs" completions zsh >"$built/shell/_kvs"
"$work/kvs" completions fish >"$built/shell/kvs.fish"

# The licences of the libraries require their notices to accompany a binary.
cargo vendor --quiet --locked --respect-source-config --versioned-dirs "$work/vendor" >/dev/null
cargo tree --locked --package kvs --target "$triple" --edges normal --prefix none --format '{p} {l}' |
    sed 's/ (\*)$//; /^kvs[ -]/d' | LC_ALL=C sort -u | while read -r crate version licence; do
    printf '\n======== %s %s: %s\n\n' "$crate" "$version" "$licence"
    find "$work/vendor/$crate-${version#v}" -maxdepth 2 -type f -regextype egrep \
        -iregex '.*/(licen[cs]e|copying|notice)[^/]*' -print0 | LC_ALL=C sort -z | xargs -0 -r cat
done | gzip -9n >"$built/THIRD-PARTY.gz"

cargo deb --quiet --locked --no-build --no-strip --target "$triple" --output "$out/"

version=$("$work/kvs" --version)
version=${version#kvs } version=${version%%+*}
name=kvs-$version-$arch-linux
mkdir "$work/$name"
cp -r "$built/kvs" "$built"/*.gz "$built/shell" "$work/$name"
# Copy only tracked files, because operators keep keys and backups in these directories.
xargs -0 cp --parents -t "$work/$name" <"$work/tracked"
find "$work/$name" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner -c "$name" | gzip -9n >"$out/$name.tar.gz"

cd "$out"
sha256sum -- *.deb *.tar.gz >SHA256SUMS
cat SHA256SUMS

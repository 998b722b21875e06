#!/usr/bin/env bash
# Installs the Rust client into an empty project as deploy/docs/CLIENTS.md says, without a C++
# compiler, and swaps with it.
#
#   tests/e2e/programs/rust.sh BIN     BIN is the kvs binary
set -euo pipefail
[[ $# == 1 && -x $1 ]] || { printf 'usage: tests/e2e/programs/rust.sh BIN\n' >&2; exit 2; }
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
bin=$(realpath "$1")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
ln -s "$root" "$work/kvs"
cargo new --quiet --vcs none "$work/swap"
cd "$work/swap"

read -ra install < <(grep -o 'cargo add [^`]*' "$root/deploy/docs/CLIENTS.md")
"${install[@]}" --quiet
cargo add --quiet tokio --features macros,rt-multi-thread
cp "$root/src/clients/rust/swap.rs" src/main.rs
CXX=false cargo build --quiet --target-dir "$work/target"

# The test looks for the program next to the binary.
mkdir "$work/examples"
cp "$bin" "$work/bin"
cp "$work/target/debug/swap" "$work/examples"
"$root/tests/e2e/pytest.sh" "$work/bin" programs -k 'swaps_over_https and rust'

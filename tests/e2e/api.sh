#!/usr/bin/env bash
# Checks the API against its OpenAPI document with schemathesis, which .ci/run installs.
#
#   tests/e2e/api.sh BIN SECONDS
#
# Excludes watches (they never end), and leave and mode (they disable the node). Other tests cover
# these routes.
set -euo pipefail
kvs=$(realpath "${1:?name the kvs binary}") seconds=${2:?give a number of seconds}
config=$(realpath "$(dirname "${BASH_SOURCE[0]}")/schemathesis.toml")
work=$(mktemp -d)
trap 'jobs -pr | xargs -r kill; wait; rm -rf "$work"' EXIT
# schemathesis writes its findings to the working directory.
cd "$work"

# Only a member of a cluster serves /sites.
"$kvs" cluster init --node n1=127.0.0.1 --dir "$work" >/dev/null
cat >"$work/n1.toml" <<EOF
node = { name = "n1", data_dir = "$work/data" }
http.listen = "127.0.0.1:0"
backup.dir = "$work/backups"
gossip = { listen = "127.0.0.1:0", key_file = "$work/gossip.key" }
peer = { listen = "127.0.0.1:0", ca = "$work/ca.pem", cert = "$work/n1.pem", key = "$work/n1-key.pem" }
EOF
"$kvs" serve --config n1.toml --anonymous-scopes admin >ready &
node=$!
until grep -qs '^ready ' ready; do
    kill -0 "$node"
    sleep 0.1
done
url=http://$(sed -n 's/^ready http=\([^ ]*\).*/\1/p' ready)
"$kvs" --url "$url" quorum init n1 --force >/dev/null
"$HOME/.cache/kvs/tools/schemathesis/bin/schemathesis" --config-file "$config" run "$url/openapi.json" \
    --exclude-path-regex 'watch|leave|mode|quorum' --seed 1 --max-examples 100000 --max-time "$seconds"
kill "$node"
wait "$node"

#!/usr/bin/env bash
# Builds kvs, starts a local three-node cluster and runs a demo.
#
#   deploy/demo.sh [--no-install] [--http-base 8081] [--dir DIR] [--bin PATH] [--down]
#
#   --no-install  list missing dependencies and exit instead of installing them
#   --http-base   first of three HTTP ports; deploy/local.sh --help lists the other ports
#   --dir         directory for keys, logs and data (default: the same as deploy/local.sh)
#   --bin         use this binary instead of building one
#   --down        stop the nodes at the end
#
# The demo writes keys under demo/ and strong/demo/, and adds and removes the site demo-shop.
# It makes a debug build, which the tests reuse. To deploy or measure kvs, run `cargo build --release`.
# Exit status: 0 success, 1 a step failed, 2 usage error or missing dependency.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
deadline_s=90
clients=64

dir='' bin='' http_base=8081 down=0 default_dir=0 prepare_options=()
while (($# > 0)); do
    case $1 in
        -h | --help)
            sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//'
            exit 0
            ;;
        --no-install) prepare_options+=(--no-install) ;;
        --down) down=1 ;;
        --dir | --bin | --http-base)
            [[ -n ${2:-} ]] || {
                printf 'demo.sh: %s needs a value\n' "$1" >&2
                exit 2
            }
            case $1 in
                --dir) dir=$2 ;;
                --bin) bin=$2 ;;
                --http-base) http_base=$2 ;;
            esac
            shift
            ;;
        *)
            printf 'demo.sh: unknown option "%s" (deploy/demo.sh --help)\n' "$1" >&2
            exit 2
            ;;
    esac
    shift
done
[[ $http_base =~ ^[1-9][0-9]{3,4}$ ]] || {
    printf 'demo.sh: --http-base takes a port, not "%s"\n' "$http_base" >&2
    exit 2
}
if [[ -z $dir ]]; then default_dir=1; fi
dir=$(realpath -m "${dir:-"${XDG_STATE_HOME:-${HOME:?must be set, or pass --dir}/.local/state}/kvs-local"}")

started=0 site_pid='' site_url='' follower_pid=''
work=$(mktemp -d)
stop_site() {
    [[ -n $site_pid ]] || return 0
    kill ${follower_pid:+"$follower_pid"} "$site_pid" 2>/dev/null || true
    wait ${follower_pid:+"$follower_pid"} "$site_pid" || true
    site_pid='' follower_pid=''
}
at_exit() {
    local status=$?
    stop_site
    rm -rf "$work"
    if ((started && down)); then cluster down || true; fi
    exit "$status"
}
trap at_exit EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

step() { printf '\n== %s\n' "$*"; }
say() { printf '   %s\n' "$*"; }
# Echoes the command that is about to run.
show() { printf '   $ %s\n' "$*"; }
fail() {
    printf '\ndemo.sh: this step failed: %s\n' "$*" >&2
    printf 'demo.sh: see the logs in %s/n*/log\n' "$dir" >&2
    [[ -z $site_pid ]] || tail -n 5 "$work/site.log" >&2
    exit 1
}

cluster() { "$root/deploy/local.sh" "$@" --dir "$dir"; }
# url NODE: NODE is a member's number, or `site`.
url() {
    if [[ $1 == site ]]; then printf '%s' "$site_url"; else printf 'http://127.0.0.1:%d' "$((http_base + $1 - 1))"; fi
}
# at NODE COMMAND...: runs a client command against a node.
at() {
    local node=$1
    shift
    KVS_URL=$(url "$node") "$bin" "$@"
}

wait_for() {
    local end=$((SECONDS + deadline_s))
    until "$@"; do
        ((SECONDS < end)) || return 1
        sleep 0.1
    done
}

# Prints the top-level field $2 of node $1's cluster report.
cluster_field() {
    curl -fs -m "$deadline_s" "$(url "$1")/cluster" | tr -d '\n' |
        sed -E 's/"members" *: *\[[^]]*\]//; s/"node" *: *\{[^}]*\}//' |
        sed -nE "s/.*\"$2\" *: *\"?([0-9a-z]+).*/\1/p"
}
fingerprints_agree() {
    local one
    one=$(cluster_field 1 fingerprint)
    [[ -n $one && $one == "$(cluster_field 2 fingerprint)" ]] &&
        [[ $one == "$(cluster_field 3 fingerprint)" ]]
}
has_value() { [[ $(curl -fs -m "$deadline_s" "$(url "$1")/kv/$2" 2>/dev/null) == "$3" ]]; }

# metric NODE NAME LABEL: prints the sum of a metric over all series with that label.
metric() {
    curl -fs -m "$deadline_s" "$(url "$1")/metrics" |
        awk -v name="$2" -v label="$3" '
            index($0, name "{") == 1 && index($0, label) { sum += $NF }
            END { printf "%d", sum }'
}
pushed_records() { metric "$1" kvs_push_records_total 'direction="received"'; }

show_fingerprints() {
    local i fingerprint
    for i in 1 2 3; do
        fingerprint=$(cluster_field "$i" fingerprint)
        say "node $i: $(cluster_field "$i" keys) keys, fingerprint ${fingerprint:0:24}..."
    done
}

# Prints the seconds elapsed since the millisecond timestamp $1, such as 1.2.
since() { awk -v ms=$(($(now_ms) - $1)) 'BEGIN { printf "%.1f", ms / 1000 }'; }
now_ms() { date +%s%3N; }

# Prints progress periodically so that a long build does not look stuck.
heartbeat() {
    local begin=$SECONDS
    # Redirect the output so that the last sleep does not keep a pipe open.
    while sleep 30 >/dev/null 2>&1; do
        printf '   ... still building, %d min %02d s so far\n' \
            $(((SECONDS - begin) / 60)) $(((SECONDS - begin) % 60))
    done
}

build() {
    local beat status=0
    step "Building kvs (a debug build; to deploy or measure it, run: cargo build --release)"
    say "The first build takes 7 to 15 minutes on two cores."
    heartbeat &
    beat=$!
    # With a test among its targets, cargo builds the dependencies so that the tests can reuse them.
    (cd "$root" && cargo build --locked --bins --test tidy) || status=$?
    kill "$beat" 2>/dev/null || true
    wait "$beat" 2>/dev/null || true
    ((status == 0)) || {
        printf 'demo.sh: the build failed; see the messages above\n' >&2
        exit 1
    }
    bin="$CARGO_TARGET_DIR/debug/kvs"
}

start_cluster() {
    step "Starting three nodes on this machine"
    if [[ -f $dir/cluster ]]; then say "Reusing the cluster in $dir."; fi
    show "deploy/local.sh up"
    if ! cluster up --nodes 3 --http-base "$http_base" --bin "$bin"; then
        printf '\ndemo.sh: the nodes did not start; see above. To use other ports and another\n' >&2
        printf 'directory, run: deploy/demo.sh --http-base 9081 --dir %s-9081\n' "$dir" >&2
        exit 1
    fi
    started=1
}

import_step() {
    local begin before
    step "1. Import a directory on one node and watch it replicate"
    show "kvs import src/clients --prefix demo/clients --private    (on node 2)"
    begin=$(now_ms)
    before=$(pushed_records 3)
    # Without --private, a clone made with a strict umask would have nothing to import.
    at 2 import "$root/src/clients" --prefix demo/clients --private >"$work/import" ||
        fail "the import failed"
    wait_for fingerprints_agree || fail "the fingerprints differ after $deadline_s s"
    sed 's/^/   /' "$work/import"
    (($(cluster_field 1 keys) > 0)) || fail "there are no keys"
    say "$(since "$begin") s after the import began, all three nodes have the same fingerprint:"
    show_fingerprints
    say "A fingerprint is a digest of all of a node's data, so matching fingerprints mean identical data."
    say "Only node 2 ran the import, pushing records to its peers as it stored them. Node 3 received"
    say "$(($(pushed_records 3) - before)) of them."
}

version_of() { curl -fsI "$(url "$1")/kv/$2" | tr -d '\r' | sed -nE 's/^[Ee][Tt]ag: "(.*)"$/\1/p'; }

# race KEY NODE...: spreads the clients over the nodes, and has them all swap the key's version.
race() {
    local key=$1 nodes=("${@:2}") uuid won lost i
    uuid=$(version_of "$2" "$key")
    [[ -n $uuid ]] || fail "node $2 returned no ETag for $key"
    say "$key is at version $uuid."
    show "POST /cas/$key {\"expected\":{\"uuid\":\"...\"},\"data\":\"client N\"}"
    for ((i = 1; i <= clients; i++)); do
        # A busy node may answer 503 or 504. The idempotency key makes a retry safe.
        curl -s -m "$deadline_s" --retry 5 -o "$work/swap-$i" -w '%{http_code}\n' \
            -H "Idempotency-Key: $(</proc/sys/kernel/random/uuid)" \
            "$(url "${nodes[i % ${#nodes[@]}]}")/cas/$key" \
            -d "{\"expected\":{\"uuid\":\"$uuid\"},\"data\":\"client $i\"}" &
    done | cat >"$work/swaps"
    won=$(grep -c '^200$' "$work/swaps" || true)
    lost=$(grep -c '^412$' "$work/swaps" || true)
    say "$won got a 200 and $lost got a 412; $key is now $(at "$2" get "$key")."
    ((won == 1 && lost == clients - 1)) ||
        fail "expected one 200 and $((clients - 1)) 412s, got (count, status): \
$(sort "$work/swaps" | uniq -c | tr -s ' \n' ' ')"
}

swap_step() {
    step "2. $clients clients race to swap the same value, and exactly one wins"
    at 1 put demo/stage green >/dev/null || fail "the value could not be written"
    race demo/stage 1
    say "Every client expected the same version, so node 1 accepted only one. It did not ask the other"
    say "nodes; step 4 shows keys for which it does. A 412 response includes the current value, which"
    say "lets the client retry without another read:"
    grep -l '"swapped" *: *false' "$work"/swap-* | head -n 1 | xargs cat |
        sed -E 's/.*("swapped")/     {..., \1/; s/"origin":.*("data")/..., \1/'
    printf '\n'
}

# swap NODE KEY UUID VALUE: prints the response's status.
swap() {
    curl -s -m "$deadline_s" -o /dev/null -w '%{http_code}' "$(url "$1")/cas/$2" \
        -d "{\"expected\":{\"uuid\":\"$3\"},\"text\":\"$4\"}"
}

knows_of_report() { [[ $(curl -fs -m "$deadline_s" "$(url 1)/cluster") =~ \"lost_writes\":[1-9] ]]; }

partition_step() {
    local i key uuid begin statuses=''
    step "3. The network splits, both sides swap the same version, and they merge"
    if [[ ! -x ${bin%/*}/kvs-relay ]]; then
        say "Skipped. Cutting the network needs kvs-relay, which only a build from source has."
        return
    fi
    for i in 1 2 3; do wait_for all_vote "$i" || fail "node $i does not see all voters"; done
    # An earlier run may have left its report.
    at 3 superseded --resolve demo/price --dismiss &>/dev/null || true
    for key in demo/price strong/demo/price; do
        at 1 put "$key" 10 >/dev/null || fail "$key could not be written"
    done
    wait_for has_value 3 demo/price 10 || fail "node 3 did not get the price"
    show "deploy/local.sh cut 3"
    cluster cut 3 >/dev/null || fail "the nodes could not be cut apart"
    for key in demo/price strong/demo/price; do
        uuid=$(version_of 1 "$key")
        for i in 3 1; do
            statuses+=" $(swap "$i" "$key" "$uuid" "1$i")"
            say "node $i, swap $key from 10 to 1$i: ${statuses##* }"
        done
    done
    [[ $statuses =~ ^\ 200\ 200\ 50[34]\ 200$ ]] || fail "only the strong swap on node 3 should fail"
    say "Both sides accepted the local swap. The strong one needs a majority, which node 3 lacks."
    show "deploy/local.sh heal"
    begin=$(now_ms)
    cluster heal >/dev/null || fail "the nodes did not find each other"
    wait_for fingerprints_agree || fail "the fingerprints differ after $deadline_s s"
    has_value 3 demo/price 11 || fail "the later write did not win"
    say "After $(since "$begin") s all nodes agree. The later write has won, so demo/price is 11:"
    show_fingerprints
    say "The other write is not gone. Every member has the report:"
    wait_for knows_of_report || fail "node 1 has not heard of the report"
    show "kvs superseded        (on node 1)"
    at 1 superseded 2>&1 | sed 's/^/   /'
}

all_vote() { (($(at "$1" quorum -o json | grep -oE '"state" *: *"voting"' | wc -l) == 3)); }

strong_step() {
    local i
    step "4. Under strong/, the same race through all three nodes has one winner"
    for i in 1 2 3; do wait_for all_vote "$i" || fail "node $i does not see all voters"; done
    at 1 put strong/demo/stage green >/dev/null || fail "the strong value could not be written"
    race strong/demo/stage 1 2 3
    say "A majority of the nodes decided each swap. There is no leader, so losing a node needs no election:"
    show "deploy/local.sh kill 1"
    cluster kill 1 >/dev/null
    race strong/demo/stage 2 3
    cluster start 1 >/dev/null || fail "node 1 failed to restart"
}

kill_step() {
    local run=$1 i
    step "5. An acknowledged write survives kill -9"
    show "kvs put demo/durable $run        (on node 2), then immediately:"
    show "deploy/local.sh kill 2; deploy/local.sh kill 1; deploy/local.sh kill 3"
    at 2 put demo/durable "$run" >/dev/null || fail "the value could not be written"
    for i in 2 1 3; do cluster kill "$i" >/dev/null; done
    show "deploy/local.sh start 2        (on its own, so it cannot get the value from a peer)"
    cluster start 2 >/dev/null || fail "node 2 failed to restart"
    has_value 2 demo/durable "$run" || fail "the acknowledged write is gone"
    show "kvs get demo/durable"
    say "$(at 2 get demo/durable)"
    say "The value survived, because a node only acknowledges writes that are already on disk."
    show "deploy/local.sh start 1; deploy/local.sh start 3"
    for i in 1 3; do cluster start "$i" >/dev/null || fail "node $i failed to restart"; done
    wait_for fingerprints_agree || fail "the fingerprints differ after $deadline_s s"
    say "All three agree again:"
    show_fingerprints
}

start_site() {
    (
        unset "${!KVS_@}"
        exec "$bin" serve --join "$work/shop.join" --data-dir "$work/shop" --anonymous-scopes admin \
            --set http.listen=127.0.0.1:0
    ) </dev/null >"$work/site.ready" 2>"$work/site.log" &
    site_pid=$!
    wait_for grep -qs '^ready ' "$work/site.ready" || fail "the site did not start"
    site_url=http://$(sed -nE 's/^ready http=([^ ]*).*/\1/p' "$work/site.ready")
}

# site_refuses COMMAND...: shows how the site rejects a command that is outside its scope.
site_refuses() {
    show "kvs $*        (on the site)"
    if at site "$@" >"$work/refusal" 2>&1; then fail "the site allowed it"; fi
    sed 's/^/   /' "$work/refusal"
    at site -o json "$@" &>"$work/refusal" || true
    grep -qE '"code" *: *"out_of_scope"' "$work/refusal" || fail "the site gave another reason"
}

# The site's hub is running, so only the removal can end their connection.
site_is_locked_out() { [[ $(curl -fs -m "$deadline_s" "$site_url/cluster") =~ \"site\":\{[^}]*\"connected\":false ]]; }

site_step() {
    local run=$1 begin
    # Node 3 is its only hub, so pausing that node cuts the site off.
    local add=(site add demo-shop --read demo/config --write demo/shop --hub "127.0.0.1:$((http_base + 1005))")
    step "6. A site joins with one line, and holds only its share"
    at 3 put demo/config/price 10 >/dev/null || fail "the value could not be written"
    # An interrupted run may have left these behind.
    at 3 site remove demo-shop &>/dev/null || true
    at 3 del demo/shop/sale &>/dev/null || true
    begin=$(now_ms)
    show "kvs ${add[*]} > shop.join"
    at 3 "${add[@]}" >"$work/shop.join" 2>"$work/added" || fail "$(<"$work/added")"
    show "kvs serve --join shop.join --data-dir shop --anonymous-scopes admin"
    start_site
    wait_for has_value site demo/config/price 10 || fail "the site did not get its data"
    say "After $(since "$begin") s the site has its share: $(cluster_field site keys) of the cluster's $(cluster_field 3 keys) keys."
    (($(cluster_field site keys) < $(cluster_field 3 keys))) || fail "the site has all keys"
    site_refuses get demo/durable
    site_refuses put demo/config/price 0

    say "Now the site loses its hub, and both sides keep writing:"
    show "deploy/local.sh pause 3"
    cluster pause 3 >/dev/null
    show "kvs put demo/shop/sale $run        (on the site)"
    at site put demo/shop/sale "$run" >/dev/null || fail "the site rejected a write while it was cut off"
    show "kvs put demo/config/price 12        (on node 1)"
    at 1 put demo/config/price 12 >/dev/null || fail "node 1 rejected a write"
    say "The site still reads a price of $(at site get demo/config/price), and has $(cluster_field site unreplicated) write to send."
    show "deploy/local.sh resume 3"
    cluster resume 3 >/dev/null
    wait_for has_value 1 demo/shop/sale "$run" || fail "the site's write did not arrive"
    wait_for has_value site demo/config/price 12 || fail "the site did not catch up"
    say "The sale has reached node 1, and the new price has reached the site."
    show "kvs site list"
    at 3 site list | sed 's/^/   /'
}

# roll_out LABEL VAT: applies a directory with that rate, and waits for the site's verdict.
roll_out() {
    printf 'currency = EUR\nvat = %s\n' "$2" >"$work/till/till.conf"
    show "kvs apply till demo/config/till --label $1 --wait ${deadline_s}s"
    at 3 apply "$work/till" demo/config/till --label "$1" --author demo --private \
        --site demo-shop --wait "${deadline_s}s" 2>/dev/null | sed 's/^/   /'
}

rollout_failed() {
    [[ $(at 3 rollout demo/config/till --site demo-shop -o json 2>/dev/null) =~ \"state\":\ *\"failed\" ]]
}

rollout_step() {
    step "7. A directory reaches the site whole and checked, and a bad change is refused"
    at 3 del --prefix demo/config/till &>/dev/null || true
    mkdir "$work/till"
    echo 'grep -qx "vat = [0-9]*" till.conf || { echo "vat must be a number"; exit 1; }' >"$work/till/check.sh"
    show "kvs follow demo/config/till live --check 'sh check.sh'        (on the site)"
    KVS_URL=$site_url "$bin" follow demo/config/till "$work/live" --check 'sh check.sh' &>"$work/follow.log" &
    follower_pid=$!
    roll_out v1 19 || fail "the site does not run the files"
    if roll_out v2 nineteen || ! rollout_failed; then fail "the site did not refuse it"; fi
    grep -q 'vat = 19' "$work/live/current/till.conf" || fail "the last good files are gone"
    say "The site still runs v1. deploy/docs/FLEET.md does this with git, nginx and a canary."
}

removal_step() {
    local begin
    step "8. One command removes the site"
    show "kvs site remove demo-shop        (on node 1)"
    begin=$(now_ms)
    at 1 site remove demo-shop >/dev/null || fail "the site could not be removed"
    wait_for site_is_locked_out || fail "the site was not locked out"
    say "The site was locked out within $(since "$begin") s, and no other node needed a new key."
    stop_site
}

farewell() {
    local option=" --dir $dir"
    if ((default_dir)); then option=; fi
    step "The demo completed successfully"
    if ((down)); then return; fi
    say "Three nodes are running: $(url 1) $(url 2) $(url 3)"
    say ""
    say "See them in a browser: $(url 1)/ui/"
    say ""
    say "Try:"
    say "  curl $(url 3)/kv/demo/clients/go/client.go"
    say "  curl -X PUT -d hello $(url 1)/kv/greeting && curl $(url 2)/kv/greeting"
    say "  KVS_URL=$(url 1) $bin status"
    say "Continue with deploy/docs/TUTORIAL.md."
    say ""
    say "Stop:              deploy/local.sh down$option"
    say "Stop and delete:   deploy/local.sh wipe$option"
}

main() {
    local run
    if [[ -n $bin ]]; then
        [[ -x $bin ]] || {
            printf 'demo.sh: %s is not executable; specify the kvs binary with --bin PATH\n' "$bin" >&2
            exit 2
        }
        bin=$(realpath "$bin")
    else
        step "Preparing this machine"
        # shellcheck source=deploy/release/prepare.sh
        . "$root/deploy/release/prepare.sh"
        prepare "${prepare_options[@]}"
        use_prebuilt_rocksdb
        build
    fi
    start_cluster
    # Use a unique value so that data from an earlier run cannot make a step pass.
    run="run-$(date +%s)-$$"
    import_step
    swap_step
    partition_step
    strong_step
    kill_step "$run"
    site_step "$run"
    rollout_step
    removal_step
    farewell
}

main

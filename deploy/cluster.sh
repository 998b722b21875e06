#!/usr/bin/env bash
# Installs, upgrades and manages the members of a kvs cluster over SSH. For sites, see `kvs site`.
#
#   deploy/cluster.sh COMMAND [ARGUMENT] [OPTION ...]
#
#   up, upgrade          make the hosts match the inventory and the keys. Stopped nodes are started.
#                        Running ones change one at a time, while the other voters have a majority,
#                        and one that then fails to sync is rolled back, unless it has migrated its
#                        data. Ends with a check of HTTPS and of strong keys, and gives the cluster
#                        three voters if it has fewer, or as many as it had before a removal
#   status               show each node; fails unless all are in sync and serve HTTPS and strong keys
#   remove NODE          hand a node's vote to another, stop it and take it out of the inventory
#   renew-certs          issue new certificates from the same CA; clients notice nothing
#   rotate-certs         replace the CA; HTTPS clients need the new one. The old CA vouches for the
#                        new, so that sites can return later, except after a theft
#   rotate-gossip-key    replace the gossip key without downtime
#   rotate-token-key     replace keys/ops.key, which invalidates all the tokens that it has signed
#   backup [DIR]         download a verified backup to DIR (default: backups), from a node that has
#                        just synced with all running nodes
#   restore BACKUP       start a new cluster from a backup. Any data is moved aside, after confirmation
#   logs [NODE]          show recent log lines
#   uninstall            delete the binary, configuration and data, after confirmation. Backups stay
#
#   --inventory FILE     hosts and settings (default: cluster.conf); see deploy/cluster.conf
#   --dry-run            print the steps without changing anything
#   --yes                do not ask for confirmation
#   --overwrite NODE     replace that host's credentials although they differ (repeatable). This
#                        never brings back one that a command has retired
#   --dead               with remove: the host is gone for good, and nobody else has its disk
#   --stolen             with remove: somebody else may have the host or its disk. Also after --dead
#                        with rotate-certs: a node's key or the CA's key has leaked
#   --drop-old-names     with renew-certs: keep only the names and addresses in the inventory
#   --force              with remove: the same as --stolen
#                        with rotate-certs: --stolen, without waiting for the sites that are away.
#                        Each of them then needs a new join string
#                        with backup: use any ready node, even if it cannot sync with the others
#                        with up and restore: any members that the inventory lacks are gone for good
#
# A command looks at the hosts first, and refuses keys that are older than theirs or belong to another
# cluster. It is safe to run again. Hosts that cannot be reached are skipped and listed, except by
# restore and a routine rotate-certs, or if they are new. A command that revokes a credential changes
# every member that it can, and fails if it has missed any. Other commands stop at the first failure.
#
# Options work in any position. This machine must run Linux, and ssh must know the hosts' keys.
# Exit status: 0 success, 1 failure, 2 usage error.
set -euo pipefail
unset "${!KVS_@}"

# This script decides nothing. `kvs cluster plan` turns the inventory, the keys and the hosts' facts
# into a list of calls to the steps below, and src/cli/cluster/deploy/host.sh runs on the hosts.

inventory=cluster.conf yes='' kvs='' saved='' words=() options=() limit=()
# The hosts that get no further changes, and the members that a revocation has missed.
declare -A skipped=() missed=()
# A kvs of another release may write other steps.
planner=(cluster plan --script-version 2)
patience=${CLUSTER_CONVERGE_S:-120}

usage() {
    printf 'cluster.sh: %s (deploy/cluster.sh --help)\n' "$*" >&2
    exit 2
}

work=$(mktemp -d)
mkdir "$work/facts"
# The path of a socket is limited to about 100 bytes, which leaves no room for a long TMPDIR.
sockets=$(mktemp -d /tmp/kvs-ssh.XXXXXX 2>/dev/null) || sockets=''
at_exit() {
    local socket
    for socket in ${sockets:+"$sockets"/*}; do
        [[ ! -S $socket ]] || ssh -o "ControlPath=$socket" -O exit host 2>/dev/null || true
    done
    rm -rf "$work" ${sockets:+"$sockets"}
    rmdir "${locked:-}" 2>/dev/null || true
    [[ -z $saved ]] || warn "$saved has changed; save a copy, and pass it on to your team"
    ((${#missed[@]} == 0)) || fail "the old credentials may still work on ${!missed[*]};" \
        "once the cause above is fixed, run: deploy/cluster.sh up"
}
trap at_exit EXIT
# Extra options for tests, or for ports and keys that are not in ~/.ssh/config.
read -r -a ssh_options <<<"${CLUSTER_SSH_OPTIONS:-}"
ssh_options+=(-o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10)
[[ -z $sockets ]] || ssh_options+=(-o ControlMaster=auto -o ControlPersist=60 -o "ControlPath=$sockets/%C")

# --- steps ----------------------------------------------------------------------------------------

say() { printf '%s\n' "$*"; }

warn() { printf '%s\n' "$*" >&2; }

fail() {
    warn "cluster.sh: $*"
    exit 1
}

# confirm WORD WARNING
confirm() {
    local answer=$1
    [[ $yes ]] || { printf '%s Type "%s" to confirm: ' "$2" "$1" && read -r answer; } || answer=''
    [[ $answer == "$1" ]] || fail "nothing was changed: not confirmed. Scripts can pass --yes"
}

# lock DIR: keeps other commands out of the keys until this process ends.
lock() {
    (umask 077 && mkdir -p "$1")
    exec 9<"$1"
    flock --nonblock 9 || fail "nothing was changed: another command is using $1"
    locked=$1
}

# save PAYLOAD DIR: changes the keys, one whole file at a time.
save() {
    local verb name
    saved=$2
    while read -r verb name; do
        if [[ $verb == put ]]; then
            (umask 077 && mkdir -p "$(dirname "$2/$name")")
            cp -p "$1/files/$name" "$2/$name.new"
            sync "$2/$name.new"
            mv "$2/$name.new" "$2/$name"
        else
            rm -rf "${2:?}/$name"
        fi
    done <"$1/list"
    rmdir "$2"/{new,hosts} 2>/dev/null || true
    sync "$2"
}

# Prints the inventory as kvs reads it: in UTF-8 without a mark, with plain spaces and line feeds. kvs
# cannot do this for the script, because the inventory says where kvs is.
inventory_text() {
    case $(od -An -N2 -tx1 <"$inventory") in
        ' ff fe' | ' fe ff') iconv -f UTF-16 -t UTF-8 ;;
        *) cat ;;
    esac <"$inventory" | LC_ALL=C sed '1s/^\xef\xbb\xbf//; s/\xc2\xa0/ /g; s/\r\(.\)/\n\1/g'
}

# drop NODE: takes the node out of the inventory.
drop() {
    local file
    file=$(realpath -- "$inventory")
    inventory_text | sed -E "s/^[[:space:]]*(node|nat)[[:space:]]+${1//./\\.}[[:space:]]/#&/" >"$file.new"
    chmod --reference="$file" "$file.new"
    mv "$file.new" "$file"
}

# verify DIR: a link in a backup could make a restore send one of this machine's files to a host.
verify() {
    if [[ $(find "$1/" ! -type f ! -type d) ]] || ! "$kvs" verify --data-dir "$1" >/dev/null; then
        fail "nothing was changed: $1 is not an intact backup"
    fi
}

# call NODE LOGIN@HOST COMMAND [PAYLOAD]: COMMAND reads host.sh from stdin, and that reads the payload.
call() {
    [[ -z ${skipped[$1]:-} || -z ${4:-} ]] || return 0
    { cat "$dir/host.sh" && printf '\0' && { [[ -z ${4:-} ]] || tar -ch -C "$4" .; }; } |
        "${limit[@]}" ssh "${ssh_options[@]}" -- "$2" "$3"
}

# attempt NODE LOGIN@HOST COMMAND [PAYLOAD]: like `call`, but a host that hangs holds up no other.
attempt() {
    local limit=(timeout --foreground $((2 * patience + 60)))
    [[ ${skipped[$1]:-} ]] || call "$@"
}

# look NODE LOGIN@HOST COMMAND: saves a host's facts. The next plan decides what a failure means.
look() {
    local facts=$work/facts/$1 limit=(timeout --foreground $((patience + 60)))
    [[ -z ${skipped[$1]:-} ]] || { rm -f "$facts" && return; }
    call "$@" 2>"$facts!" | head -c 64M >"$facts" || : >"$facts"
}

# download NODE LOGIN@HOST COMMAND DIR
download() {
    umask 077
    mkdir -p "$4.partial"
    # shellcheck disable=SC2064 # the name is known now
    trap "rm -rf ${4@Q}.partial" EXIT
    # A login script may print something before the archive, or after it.
    call "${@:1:3}" | {
        sed -nu '/^= archive$/q' && tar -x --no-same-{owner,permissions} -C "$4.partial" && cat >/dev/null
    }
    verify "$4.partial"
    mv "$4.partial" "$4"
}

# begin STEP NODE ARGUMENT...: starts one of the four steps above, beside those of other nodes.
declare -A begun=() kind=()
order=()
begin() {
    # What outlives this script must not keep the lock.
    ("$@") >"$work/$2.out" 2>"$work/$2.err" 9<&- &
    begun[$2]=$! kind[$2]=$1 order+=("$2")
}

# A host must not be able to steer the terminal.
printable() { tr -d '\000-\010\013-\037\177'; }

# miss NODE: makes this command fail, once it has done all else.
miss() { missed[$1]=1; }

# await ADVICE: waits for the steps that have begun, and fails if any of them has. A failed attempt
# only skips its host, unless another command has claimed that host (status 75).
await() {
    local node status failed=()
    for node in "${order[@]}"; do
        status=0
        wait "${begun[$node]}" || status=$?
        ((status != 255)) || say "ssh failed" >>"$work/$node.err"
        ((status != 124)) || say "timed out" >>"$work/$node.err"
        printable <"$work/$node.out"
        printable <"$work/$node.err" | sed "s/^/$(printf '%-12s ' "$node")/" >&2
        case ${kind[$node]}/$status in
            */0) ;;
            attempt/75) failed+=("$node") ;;
            attempt/*) skipped[$node]=1 && miss "$node" ;;
            *) failed+=("$node") ;;
        esac
    done
    order=()
    ((${#failed[@]} == 0)) || fail "failed on ${failed[*]}; $1"
}

# plan COMMAND [ARGUMENT]: asks for the next steps, and carries them out.
plan() {
    local dir
    dir=$(mktemp -d -p "$work")
    "$kvs" "${planner[@]}" --inventory "$inventory" --facts "$work/facts" --out "$dir" \
        --patience "$patience" "${options[@]}" -- "$@" || exit
    # shellcheck disable=SC1091 # just written
    . "$dir/steps"
}

# --- the binaries ---------------------------------------------------------------------------------

# add_program FILE ARCHITECTURE: reads a `program` line.
declare -A programs=()
add_program() {
    local file=$1 architecture=${2/amd64/x86_64}
    architecture=${architecture/arm64/aarch64}
    [[ $file && $architecture =~ ^[a-z0-9_]+$ ]] || usage "$inventory: expected: program FILE [ARCHITECTURE]"
    [[ -z ${programs[$architecture]:-} ]] ||
        usage "$inventory: there is a program for $architecture already; name this one's architecture after it"
    [[ $file != \~/* ]] || file=~/${file#*/}
    [[ $file == /* ]] || file=$(cd "$(dirname "$inventory")" && pwd)/$file
    if [[ $file == *.deb ]]; then
        # Use only the binary: the package's unit and configuration are for a standalone node.
        mkdir "$work/$architecture"
        dpkg-deb --fsys-tarfile "$file" | tar -x -C "$work/$architecture" ./usr/bin/kvs ||
            usage "$inventory: $file does not contain kvs"
        file=$work/$architecture/usr/bin/kvs
    fi
    [[ -x $file ]] || usage "$inventory: $file is not executable; build it first"
    [[ $("$file" --version 2>/dev/null) != 'kvs 0.'[1-5].* ]] ||
        usage "$inventory: $file is older than 0.6.0; use the script and the kvs of 0.6.0 to install it"
    programs[$architecture]=$file
}

# Finds a kvs that can plan. The one to install may be older, on the way back.
find_programs() {
    local file architecture here root on_path
    here=$(uname -m) root=$(dirname "${BASH_SOURCE[0]}")/.. on_path=$(command -v kvs || true)
    [[ -r $inventory ]] || usage "cannot read the inventory $inventory; see deploy/cluster.conf for a sample"
    # kvs parses the inventory, except for the lines that say where kvs is.
    while read -r file architecture _; do
        add_program "$file" "${architecture:-$here}"
    done < <(inventory_text | awk '{ sub(/[ \t]#.*|\r/, "") } $1 == "program" { print $2, $3 }')
    for file in "${programs[$here]:-}" "$on_path" "$root"/{.,target/release}/kvs; do
        if [[ -f $file ]] && "$file" "${planner[@]}" --help &>/dev/null; then kvs=$file && break; fi
    done
    [[ $kvs ]] || usage "this machine needs the kvs of this script's release; put it on the PATH"
    ((${#programs[@]} > 0)) || programs[$here]=$kvs
    for architecture in "${!programs[@]}"; do options+=(--program "$architecture=${programs[$architecture]}"); done
    [[ $on_path || $kvs == "$work"/* ]] || options+=(--kvs "$kvs")
}

while (($# > 0)); do
    case $1 in
        --inventory | --overwrite)
            (($# > 1)) || usage "$1 needs a value"
            if [[ $1 == --inventory ]]; then inventory=$2; else options+=("$1=$2"); fi
            shift
            ;;
        --dry-run | --force | --dead | --stolen | --drop-old-names) options+=("$1") ;;
        --yes) yes=1 ;;
        -h | --help) sed -n '2,/^set /p' "${BASH_SOURCE[0]}" | sed '$d; s/^# \{0,1\}//' && exit ;;
        -*) usage "unknown option: $1" ;;
        *) words+=("$1") ;;
    esac
    shift
done
((${#words[@]} > 0)) || usage "missing command"
((${#words[@]} < 3)) || usage "unexpected argument: ${words[2]}"
find_programs
plan "${words[@]}"

# shellcheck shell=bash
# Follows deploy/kubernetes/README.md on a real Kubernetes. Start it with run.sh.

# shellcheck source=tests/e2e/deploy/common.sh
. tests/e2e/deploy/common.sh

show_logs() {
    kubectl get events --sort-by lastTimestamp | tail
    kubectl get pods --output wide
    kubectl logs --prefix --tail 12 --selector app.kubernetes.io/name=kvs
}
host_of() { if [[ $1 == any ]]; then echo kvs; else echo "kvs-$1.kvs-nodes"; fi; }
site() { env -u KVS_URL -u KVS_TOKEN -u KVS_CA ip netns exec outside kvs "$@"; }

# site_syncs WHEN: checks that a write travels in each direction.
site_syncs() {
    must client any put config/when "$1"
    eventually prints "$1" site get config/when
    must site put shops/7/when "$1"
    eventually prints "$1" client any get shops/7/when
}

is_healthy() {
    eventually is_quiet 0 1 2
    for n in 0 1 2; do eventually has_all_writes "$n"; done
}

# without_failures COMMAND...: runs the command under load, none of which may fail.
without_failures() {
    start_load any any any
    "$@"
    stop_load
    [[ ! -s $work/failed ]] || fail "requests failed: $(head "$work/failed")"
    is_healthy
}

# shellcheck source=tests/e2e/deploy/boot-kubernetes.sh
. tests/e2e/deploy/boot-kubernetes.sh "$1"
did "Kubernetes is up, with IPv$1"

mkdir "$work/manifests"
cd "$work/manifests" || exit
cp "$root"/deploy/kubernetes/*.{yaml,toml} .
sed -i 's/newTag: .*/newTag: v1/' kustomization.yaml
guide Install
guide Connect
must prints '<html' curl --silent --location --header 'Accept: text/html' --cacert keys/ca.pem https://localhost:8080

must kubectl label namespace default pod-security.kubernetes.io/enforce=baseline
must kubectl run client --namespace default --image debian:bookworm-slim
must kubectl wait pod/client --namespace default --for condition=Ready --timeout 3m
for name in kvs.store{,.svc,.svc.cluster.local} kvs-0.kvs-nodes.store.svc; do
    must kubectl exec -i client --namespace default -- \
        kvs --url "https://$name:8080" --ca /dev/stdin status --health ready <keys/ca.pem
done
did "connected from another namespace"

# A cloud would assign this address. kube-proxy then forwards it.
until kubectl patch service kvs-sites --subresource status \
    --patch "{\"status\": {\"loadBalancer\": {\"ingress\": [{\"ip\": \"$balancer\"}]}}}"; do
    sleep 1
done >/dev/null 2>&1 &
guide 'Admit sites'
site serve --join shop-7.join --data-dir "$work/site" --anonymous-scopes admin >"$work/site.log" 2>&1 &
site_syncs 'at first'

sed -i 's/newTag: .*/newTag: v2/' kustomization.yaml
without_failures guide Upgrade
must prints 'kvs:v2 kvs:v2 kvs:v2' kubectl get pods kvs-{0,1,2} --output 'jsonpath={.items[*].spec.containers[0].image}'
site_syncs 'after the upgrade'

before=$(kvs_on kvs-1 status | grep ^node)
without_failures guide 'Replace a node'
[[ $(kvs_on kvs-1 status) != *"$before"* ]] || fail "kvs-1 kept its volume"

without_failures guide 'Add a node'
eventually prints '4 alive' client 0 status
without_failures guide 'Remove a node'
for n in 0 1 2; do must prints '3: 3 alive' client "$n" status; done

must kubectl delete pods --selector app.kubernetes.io/name=kvs
is_healthy
did "all pods came back at new addresses"

guide 'Back up'
must client any put after/backup x
guide Restore
is_healthy
in_vain 'no such key' client any get after/backup
must client any put strong/restored yes
must client any site admit shop-7
site_syncs 'with the restored cluster'
finish

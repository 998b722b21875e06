# shellcheck shell=bash disable=SC2154,SC2034 # variables are shared with common.sh and kubernetes.sh
# Starts a single-node Kubernetes with IP version $1, without pulling any image.

if [[ $1 == 4 ]]; then
    node=10.81.0.1 outside=10.81.0.2 balancer=10.84.0.1 bits=24 pods=10.82.0.0/24 services=10.83.0.0/24
    server=$node
else
    node=fd81::1 outside=fd81::2 balancer=fd84::1 bits=64 pods=fd82::/64 services=fd83::/112
    server=[$node]
fi
dir=$work/kubernetes
mkdir -p "$dir"/{lib,log,cni} "$work/.kube"
cd "$dir" || exit
mount --bind lib /var/lib
mount --bind log /var/log
rm -f /etc/resolv.conf
printf 'nameserver %s\nsearch store.svc.cluster.local\n' "$node" >/etc/resolv.conf
# kubelet insists on these values, so it reads them from plain files. The kernel's stay as they are.
for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1} \
    kernel/keys/root_max{keys=1000000,bytes=25000000}; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

# `outside` is a machine next to the cluster, and the default route ends there.
echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
ip netns add outside
ip link add eth0 type veth peer name eth0 netns outside
ip address add "$node/$bits" dev eth0
ip -n outside address add "$outside/$bits" dev eth0
ip link set eth0 up
for link in lo eth0; do ip -n outside link set "$link" up; done
ip route add default via "$outside"
ip -n outside route add "$balancer" via "$node"

openssl genrsa -out accounts.key 2048 2>/dev/null
password=$(openssl rand -hex 16)
echo "$password,admin,1,system:masters" >tokens.csv
tee "$work/.kube/config" >kubeconfig <<YAML
apiVersion: v1
kind: Config
current-context: test
users: [{name: admin, user: {token: "$password"}}]
clusters: [{name: test, cluster: {server: "https://$server:6443", certificate-authority: $dir/certs/apiserver.crt}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
YAML
cat >admission.yaml <<YAML
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: PodSecurity
    configuration:
      apiVersion: pod-security.admission.config.k8s.io/v1
      kind: PodSecurityConfiguration
      defaults: {enforce: restricted}
YAML
cat >containerd.toml <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "debian:bookworm-slim"
# Root may lack CAP_SYS_RESOURCE.
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$dir/cni" }
TOML
cat >cni/pods.conflist <<JSON
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "$pods"}}]}
JSON
# Without an address of its own, the bridge changes it as pods come and go.
ip link add cni0 address 02:00:00:00:00:01 type bridge
cat >kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
protectKernelDefaults: true
oomScoreAdj: 0
failSwapOn: false
clusterDNS: ["$node"]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $dir/plugins
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
YAML
# Answers are cached for 30 s, as on many clusters.
cat >Corefile <<CONF
.:53 {
    bind $node
    kubernetes cluster.local {
        kubeconfig $dir/kubeconfig test
        ttl 30
    }
    cache 30
}
CONF

# image NAME ENTRYPOINT: imports an image with the files and the user of the Dockerfile's last stage.
image() {
    cat >config.json <<JSON
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$layer"]},
 "config": {"User": "65532:65532", "Entrypoint": $2, "Env": ["PATH=/usr/local/bin:/usr/bin"]}}
JSON
    printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$1" >manifest.json
    tar -c manifest.json config.json layer.tar | ctr -n k8s.io images import - >/dev/null
}
daemon() { "$@" >"$dir/log/$1.log" 2>&1 & }

daemon etcd --data-dir /run/etcd
daemon containerd --config containerd.toml
daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --advertise-address "$node" \
    --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range "$services" \
    --service-account-{key,signing-key}-file=accounts.key --service-account-issuer https://kubernetes.default \
    --kubelet-preferred-address-types InternalIP --admission-control-config-file admission.yaml
install -D "$work/bin/kvs" files/usr/local/bin/kvs
install -d -o 65532 -g 65532 -m 700 files/{etc,var/lib}/kvs
tar -cf layer.tar --exclude=./{var/cache,var/lib/apt,usr/share} -C "$DEBIAN" . -C "$work/libraries" . -C "$dir/files" .
layer=$(sha256sum <layer.tar | cut -c -64)
eventually kubectl get --raw /readyz
image debian:bookworm-slim '["sleep", "infinity"]'
for tag in v1 v2; do image "kvs:$tag" '["kvs"]'; done
daemon kube-controller-manager --kubeconfig kubeconfig --leader-elect=false \
    --service-account-private-key-file accounts.key
daemon kube-scheduler --kubeconfig kubeconfig --leader-elect=false
daemon kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip "$node"
daemon coredns -conf Corefile
# `local` volumes, unlike hostPath, honour fsGroup. A used one is never handed out again.
for n in {1..12}; do
    mkdir -p "volumes/$n/lost+found"
    echo "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: v$n}, spec: {capacity: {storage: 10Gi},
 accessModes: [ReadWriteOnce], local: {path: $dir/volumes/$n}, nodeAffinity: {required: {nodeSelectorTerms:
 [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}"
done | kubectl create -f - >/dev/null
eventually kubectl wait --for condition=Ready node/kvs-test
daemon kube-proxy --kubeconfig kubeconfig --cluster-cidr "$pods" --oom-score-adj 0 \
    --conntrack-max-per-core 0 --conntrack-tcp-timeout-{established,close-wait}=0

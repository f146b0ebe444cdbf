# shellcheck shell=bash disable=SC2154
# Starts another project's pod network on a node. `node` sources it, and its programs are in CNI_BIN.

# A VXLAN network between the nodes' pod ranges.
start_flanneld() {
  local is_nftables=true
  [ "${PROXY_MODE:-}" != iptables ] || is_nftables=false
  echo "{\"Network\": \"10.91.0.0/16\", \"EnableNFTables\": $is_nftables, \"Backend\": {\"Type\": \"vxlan\"}}" >flannel.json
  cp /usr/lib/cni/{bridge,host-local,loopback,portmap} /opt/cni/bin
  start flanneld restarting env NODE_NAME="$node" "$CNI_BIN/flanneld" --kube-subnet-mgr --kubeconfig-file "$state/admin.conf" \
    --net-config-path flannel.json --iface uplink --ip-masq
}

start_flannel() {
  start_flanneld
  cp "$CNI_BIN/flannel" /opt/cni/bin
  cat >/etc/cni/net.d/10-flannel.conflist <<END
{"cniVersion": "0.3.1", "name": "cbr0", "plugins": [
  {"type": "flannel", "delegate": {"hairpinMode": true, "isDefaultGateway": true}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
END
}

# flannel connects the nodes, Calico's plugin connects the pods, and Felix enforces NetworkPolicy.
start_canal() {
  local nftables=Enabled
  [ "${PROXY_MODE:-}" != iptables ] || nftables=Disabled
  start_flanneld
  cp "$CNI_BIN/calico" /opt/cni/bin
  mkdir -p /var/lib/calico /run/calico/endpoint-status
  echo -n "$node" >/var/lib/calico/nodename
  cat >/etc/cni/net.d/10-canal.conflist <<END
{"cniVersion": "0.3.1", "name": "k8s-pod-network", "plugins": [
  {"type": "calico", "datastore_type": "kubernetes", "mtu": 1450, "log_file_path": "$logs/calico-cni.log",
   "ipam": {"type": "host-local", "subnet": "usePodCidr"}, "policy": {"type": "k8s"}, "kubernetes": {"kubeconfig": "$state/admin.conf"}},
  {"type": "portmap", "snat": true, "capabilities": {"portMappings": true}}]}
END

  # Its usage reports would go to a public address, and its eBPF programs would outlive the node.
  start felix restarting env DATASTORE_TYPE=kubernetes KUBECONFIG="$state/admin.conf" USE_POD_CIDR=true FELIX_DATASTORETYPE=kubernetes \
    FELIX_FELIXHOSTNAME="$node" FELIX_NFTABLESMODE=$nftables FELIX_IPTABLESBACKEND=nft FELIX_DEFAULTENDPOINTTOHOSTACTION=ACCEPT \
    FELIX_IPV6SUPPORT=false FELIX_LOGFILEPATH=none FELIX_LOGSEVERITYSYS=none FELIX_USAGEREPORTINGENABLED=false FELIX_XDPENABLED=false \
    "$CNI_BIN/calico-felix"
}

# As a DaemonSet would. Both daemons exit while their Node is missing, and Felix when its configuration changes.
restarting() { # command...
  while :; do
    "$@" || sleep 1
  done
}

# SPDX-License-Identifier: Apache-2.0
# A complete configuration for a Prometheus in the cluster. To use your own, copy the job.
#
# Each target gets the labels `namespace`, `pod` and `app`, which Istio's dashboards use, and `node`, `gateway` (the Gateway's name)
# and `role` (ztunnel, waypoint, gateway, control-plane or node-agent), which alerts.yaml and dashboard.json use.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
- job_name: culvert
  kubernetes_sd_configs:
  - role: pod
    # Every pod of the mesh's components has this label, so the API server sends few others.
    selectors: [{role: pod, label: istio.io/dataplane-mode=none}]
  relabel_configs:
  # Only in the mesh's namespace, so that other users cannot add such targets. A side-by-side install adds `-culvert` to the names.
  - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_app]
    regex: istio-system;ztunnel(-.+)?
    target_label: role
    replacement: ztunnel
  - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_app]
    regex: istio-system;istiod
    target_label: role
    replacement: control-plane
  - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_k8s_app]
    regex: istio-system;istio-cni-node(-.+)?
    target_label: role
    replacement: node-agent
  - source_labels: [__meta_kubernetes_pod_label_gateway_istio_io_managed]
    regex: istio\.io-mesh-controller
    target_label: role
    replacement: waypoint
  - source_labels: [__meta_kubernetes_pod_label_gateway_istio_io_managed]
    regex: istio\.io-gateway-controller
    target_label: role
    replacement: gateway
  - source_labels: [role, __meta_kubernetes_pod_annotation_prometheus_io_scrape, __meta_kubernetes_pod_phase]
    regex: .+;true;Running
    action: keep
  # Discovery yields a target per container port. With one address they become one target.
  - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
    regex: ([0-9.]+);(\d+)
    target_label: __address__
    replacement: $1:$2
  - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
    regex: (.*:.*);(\d+)
    target_label: __address__
    replacement: "[$1]:$2"
  - source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_path]
    regex: (.+)
    target_label: __metrics_path__
  - {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
  - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
  - {source_labels: [__meta_kubernetes_pod_node_name], target_label: node}
  - {source_labels: [__meta_kubernetes_pod_label_app], target_label: app}
  - {source_labels: [__meta_kubernetes_pod_label_gateway_networking_k8s_io_gateway_name], target_label: gateway}

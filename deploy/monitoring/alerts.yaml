# SPDX-License-Identifier: Apache-2.0
# Prometheus alert rules. They use the target labels of prometheus.yaml. This file is also a valid `spec` of a PrometheusRule.
groups:
- name: culvert
  rules:
  - alert: CulvertComponentDown
    expr: up{job="culvert"} == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.pod }} cannot be scraped. Run: kubectl -n {{ $labels.namespace }} describe pod {{ $labels.pod }}"

  - alert: CulvertProxyDisconnected
    expr: culvert_xds_connected{job="culvert"} == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.pod }} has no connection to the control plane, and keeps its last configuration. Run: ambient check"

  - alert: CulvertProxyOutOfSync
    expr: sum by (namespace, pod) (culvert_xds_resources_out_of_sync{job="culvert"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.pod }} rejects {{ $value }} xDS resources. Run: kubectl -n {{ $labels.namespace }} logs {{ $labels.pod }} | grep rejected"

  - alert: CulvertPodNotCaptured
    expr: redirect_uncaptured_pods{job="culvert"} > 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} pods on {{ $labels.node }} should be in the mesh and are not. Run: ambient check"

  # Renewal starts after half of the lifetime; `expiring` is the last quarter.
  - alert: CulvertWorkloadCertificateExpiring
    expr: sum by (namespace, pod) (culvert_workload_certificates{job="culvert", state!="valid"}) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.pod }} cannot get or renew {{ $value }} certificates. Run: kubectl -n {{ $labels.namespace }} logs {{ $labels.pod }} | grep certificate"

  # The chain's expiry includes the root's, which has its own alert.
  - alert: CulvertIntermediateCertificateExpiring
    expr: |
      min by (namespace) (
        citadel_server_cert_chain_expiry_timestamp{job="culvert"} < citadel_server_root_cert_expiry_timestamp{job="culvert"}
      ) - time() < 14 * 86400
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The CA's intermediate certificate expires in {{ $value | humanizeDuration }}; replace it. Run: kubectl -n {{ $labels.namespace }} logs -l app=istiod --tail=-1 | grep 'activated the CA'"

  - alert: CulvertRootCertificateExpiring
    expr: min by (namespace) (citadel_server_root_cert_expiry_timestamp{job="culvert"}) - time() < 30 * 86400
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The root certificate expires in {{ $value | humanizeDuration }}; rotate it. Run: kubectl -n {{ $labels.namespace }} logs -l app=istiod --tail=-1 | grep 'activated the CA'"

  # A spike is more than 1 denial per second, and at least 5 times the rate of the hour before.
  - alert: CulvertConnectionDenialSpike
    expr: |
      sum by (destination_workload_namespace, destination_workload) (
        rate(istio_tcp_connections_failed_total{job="culvert", reporter="destination", response_flags="DENY"}[5m])
      ) > 1
      unless
      sum by (destination_workload_namespace, destination_workload) (
        rate(istio_tcp_connections_failed_total{job="culvert", reporter="destination", response_flags="DENY"}[5m])
      ) < 5 * sum by (destination_workload_namespace, destination_workload) (
        rate(istio_tcp_connections_failed_total{job="culvert", reporter="destination", response_flags="DENY"}[1h] offset 5m)
      )
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "Policies deny many connections to {{ $labels.destination_workload }}. Run: ambient tap -n {{ $labels.destination_workload_namespace }}"

  - alert: CulvertRequestDenialSpike
    expr: |
      sum by (namespace, gateway) (rate(culvert_authorization_decisions_total{job="culvert", mode="enforced", result="denied"}[5m])) > 1
      unless
      sum by (namespace, gateway) (rate(culvert_authorization_decisions_total{job="culvert", mode="enforced", result="denied"}[5m]))
      < 5 * sum by (namespace, gateway) (rate(culvert_authorization_decisions_total{job="culvert", mode="enforced", result="denied"}[1h] offset 5m))
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "Policies deny many requests at the Gateway {{ $labels.gateway }}. Run: ambient tap -n {{ $labels.namespace }}"

# SPDX-License-Identifier: Apache-2.0
# Cases for `promtool test rules`. Each alert fires for one series, and not too early or for the others.
rule_files: [../../../deploy/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
- interval: 1m
  input_series:
  - {series: 'up{job="culvert", namespace="mesh", pod="a"}', values: "1 0x9 1x9"}
  - {series: 'up{job="culvert", namespace="mesh", pod="b"}', values: "1 0 1x18"}
  alert_rule_test:
  - {eval_time: 2m, alertname: CulvertComponentDown, exp_alerts: []}
  - {eval_time: 3m, alertname: CulvertComponentDown, exp_alerts: [{
      exp_labels: {severity: critical, job: culvert, namespace: mesh, pod: a},
      exp_annotations: {summary: "a cannot be scraped. Run: kubectl -n mesh describe pod a"}}]}
  - {eval_time: 11m, alertname: CulvertComponentDown, exp_alerts: []}

- interval: 1m
  input_series:
  - {series: 'culvert_xds_connected{job="culvert", namespace="mesh", pod="a"}', values: "1 0x9 1x9"}
  - {series: 'culvert_xds_connected{job="culvert", namespace="mesh", pod="b"}', values: "1 0 1x18"}
  alert_rule_test:
  - {eval_time: 2m, alertname: CulvertProxyDisconnected, exp_alerts: []}
  - {eval_time: 3m, alertname: CulvertProxyDisconnected, exp_alerts: [{
      exp_labels: {severity: critical, job: culvert, namespace: mesh, pod: a},
      exp_annotations: {summary: "a has no connection to the control plane, and keeps its last configuration. Run: ambient check"}}]}
  - {eval_time: 11m, alertname: CulvertProxyDisconnected, exp_alerts: []}

- interval: 1m
  input_series:
  - {series: 'culvert_xds_resources_out_of_sync{job="culvert", namespace="mesh", pod="a", url="x"}', values: "0 2x9 0x9"}
  - {series: 'culvert_xds_resources_out_of_sync{job="culvert", namespace="mesh", pod="a", url="y"}', values: "0 1x9 0x9"}
  - {series: 'culvert_xds_resources_out_of_sync{job="culvert", namespace="mesh", pod="b", url="x"}', values: "0x20"}
  alert_rule_test:
  - {eval_time: 5m, alertname: CulvertProxyOutOfSync, exp_alerts: []}
  - {eval_time: 6m, alertname: CulvertProxyOutOfSync, exp_alerts: [{
      exp_labels: {severity: warning, namespace: mesh, pod: a},
      exp_annotations: {summary: "a rejects 3 xDS resources. Run: kubectl -n mesh logs a | grep rejected"}}]}
  - {eval_time: 11m, alertname: CulvertProxyOutOfSync, exp_alerts: []}

- interval: 1m
  input_series:
  - {series: 'redirect_uncaptured_pods{job="culvert", node="a"}', values: "0 2x9 0x9"}
  - {series: 'redirect_uncaptured_pods{job="culvert", node="b"}', values: "0 1 0x18"}
  alert_rule_test:
  - {eval_time: 2m, alertname: CulvertPodNotCaptured, exp_alerts: []}
  - {eval_time: 3m, alertname: CulvertPodNotCaptured, exp_alerts: [{
      exp_labels: {severity: critical, job: culvert, node: a},
      exp_annotations: {summary: "2 pods on a should be in the mesh and are not. Run: ambient check"}}]}
  - {eval_time: 11m, alertname: CulvertPodNotCaptured, exp_alerts: []}

- interval: 1m
  input_series:
  - {series: 'culvert_workload_certificates{job="culvert", namespace="mesh", pod="a", state="expiring"}', values: "0 1x9 0x9"}
  - {series: 'culvert_workload_certificates{job="culvert", namespace="mesh", pod="a", state="expired"}', values: "0 1x9 0x9"}
  - {series: 'culvert_workload_certificates{job="culvert", namespace="mesh", pod="a", state="missing"}', values: "0 1x9 0x9"}
  - {series: 'culvert_workload_certificates{job="culvert", namespace="mesh", pod="b", state="valid"}', values: "5x20"}
  alert_rule_test:
  - {eval_time: 5m, alertname: CulvertWorkloadCertificateExpiring, exp_alerts: []}
  - {eval_time: 6m, alertname: CulvertWorkloadCertificateExpiring, exp_alerts: [{
      exp_labels: {severity: critical, namespace: mesh, pod: a},
      exp_annotations: {summary: "a cannot get or renew 3 certificates. Run: kubectl -n mesh logs a | grep certificate"}}]}
  - {eval_time: 11m, alertname: CulvertWorkloadCertificateExpiring, exp_alerts: []}

- interval: 1m
  input_series:
  # At 10m it has 13 days left; then it is replaced by one with 15.
  - {series: 'citadel_server_cert_chain_expiry_timestamp{job="culvert", namespace="mesh", pod="a"}', values: "1123800x10 1296600x10"}
  - {series: 'citadel_server_root_cert_expiry_timestamp{job="culvert", namespace="mesh", pod="a"}', values: "2679000x21"}
  alert_rule_test:
  - {eval_time: 4m, alertname: CulvertIntermediateCertificateExpiring, exp_alerts: []}
  - {eval_time: 10m, alertname: CulvertIntermediateCertificateExpiring, exp_alerts: [{
      exp_labels: {severity: warning, namespace: mesh},
      exp_annotations: {summary: "The CA's intermediate certificate expires in 13d 0h 0m 0s; replace it. Run: kubectl -n mesh logs -l app=istiod --tail=-1 | grep 'activated the CA'"}}]}
  - {eval_time: 20m, alertname: CulvertIntermediateCertificateExpiring, exp_alerts: []}
  - {eval_time: 10m, alertname: CulvertRootCertificateExpiring, exp_alerts: []}

- interval: 1m
  input_series:
  # The root itself is the first to expire.
  - {series: 'citadel_server_cert_chain_expiry_timestamp{job="culvert", namespace="mesh", pod="a"}', values: "1123800x10"}
  - {series: 'citadel_server_root_cert_expiry_timestamp{job="culvert", namespace="mesh", pod="a"}', values: "1123800x10"}
  alert_rule_test:
  - {eval_time: 10m, alertname: CulvertRootCertificateExpiring, exp_alerts: [{
      exp_labels: {severity: warning, namespace: mesh},
      exp_annotations: {summary: "The root certificate expires in 13d 0h 0m 0s; rotate it. Run: kubectl -n mesh logs -l app=istiod --tail=-1 | grep 'activated the CA'"}}]}
  - {eval_time: 10m, alertname: CulvertIntermediateCertificateExpiring, exp_alerts: []}

- interval: 1m
  input_series:
  - {series: 'istio_tcp_connections_failed_total{job="culvert", destination_workload_namespace="shop", destination_workload="spike", reporter="destination", response_flags="DENY"}', values: "0x80 600+600x9 6000x20"}
  - {series: 'istio_tcp_connections_failed_total{job="culvert", destination_workload_namespace="shop", destination_workload="steady", reporter="destination", response_flags="DENY"}', values: "0+600x110"}
  - {series: 'istio_tcp_connections_failed_total{job="culvert", destination_workload_namespace="shop", destination_workload="few", reporter="destination", response_flags="DENY"}', values: "0x80 30+30x30"}
  - {series: 'istio_tcp_connections_failed_total{job="culvert", destination_workload_namespace="shop", destination_workload="client", reporter="source", response_flags="DENY"}', values: "0x80 600+600x9 6000x20"}
  - {series: 'istio_tcp_connections_failed_total{job="culvert", destination_workload_namespace="shop", destination_workload="refused", reporter="destination", response_flags="CONNECT"}', values: "0x80 600+600x9 6000x20"}
  alert_rule_test:
  - {eval_time: 80m, alertname: CulvertConnectionDenialSpike, exp_alerts: []}
  - {eval_time: 85m, alertname: CulvertConnectionDenialSpike, exp_alerts: [{
      exp_labels: {severity: warning, destination_workload_namespace: shop, destination_workload: spike},
      exp_annotations: {summary: "Policies deny many connections to spike. Run: ambient tap -n shop"}}]}
  - {eval_time: 100m, alertname: CulvertConnectionDenialSpike, exp_alerts: []}

- interval: 1m
  input_series:
  # The series starts with the first denial.
  - {series: 'culvert_authorization_decisions_total{job="culvert", namespace="shop", gateway="spike", mode="enforced", result="denied"}', values: "_x80 0+600x10 6000x20"}
  - {series: 'culvert_authorization_decisions_total{job="culvert", namespace="shop", gateway="steady", mode="enforced", result="denied"}', values: "0+600x110"}
  - {series: 'culvert_authorization_decisions_total{job="culvert", namespace="shop", gateway="few", mode="enforced", result="denied"}', values: "0x80 30+30x30"}
  - {series: 'culvert_authorization_decisions_total{job="culvert", namespace="shop", gateway="dry", mode="dry-run", result="denied"}', values: "0x80 600+600x9 6000x20"}
  - {series: 'culvert_authorization_decisions_total{job="culvert", namespace="shop", gateway="allowed", mode="enforced", result="allowed"}', values: "0x80 600+600x9 6000x20"}
  alert_rule_test:
  - {eval_time: 80m, alertname: CulvertRequestDenialSpike, exp_alerts: []}
  - {eval_time: 85m, alertname: CulvertRequestDenialSpike, exp_alerts: [{
      exp_labels: {severity: warning, namespace: shop, gateway: spike},
      exp_annotations: {summary: "Policies deny many requests at the Gateway spike. Run: ambient tap -n shop"}}]}
  - {eval_time: 100m, alertname: CulvertRequestDenialSpike, exp_alerts: []}

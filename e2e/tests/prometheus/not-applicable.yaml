# SPDX-License-Identifier: Apache-2.0
# The queries of Istio's dashboards that have no data. The test fails if one of them has. docs/compatibility.md has the same list.
- reason: The kubelet's cAdvisor reports these, and deploy/monitoring does not scrape it.
  file: ztunnel-dashboard.gen.json
  panels: [Memory Usage, CPU Usage]

- reason: Only a sidecar reports requests as the destination.
  file: istio-service-dashboard.json
  panels:
  - Server Request Volume
  - Server Success Rate (non-5xx responses)
  - Server Request Duration
  - Incoming Requests By Destination Workload And Response Code
  - Incoming Success Rate (non-5xx responses) By Destination Workload
  - Incoming Request Duration By Service Workload
  - Incoming Request Size By Service Workload
  - Response Size By Service Workload

- reason: &waypoint Only a waypoint reports requests as mutual TLS, and the variable Reporter has no option for it.
  file: istio-service-dashboard.json
  panels: &by_source
  - Incoming Requests By Source And Response Code
  - Incoming Success Rate (non-5xx responses) By Source
  - Incoming Request Duration By Source
  - Incoming Request Size By Source
  - Response Size By Source
  containing: &mutual_tls connection_security_policy="mutual_tls"
  waypoint_has_data: true

- reason: *waypoint
  file: istio-workload-dashboard.json
  panels: *by_source
  containing: *mutual_tls
  waypoint_has_data: true

- reason: Only a gateway reports requests as the source, and its security policy is `unknown`.
  file: istio-workload-dashboard.json
  panels:
  - Outgoing Success Rate (non-5xx responses) By Destination
  - Outgoing Request Duration By Destination
  - Outgoing Request Size By Destination
  - Response Size By Destination
  containing: *mutual_tls

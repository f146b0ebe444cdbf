# The input of docs/reference/metrics.md. Each metric is `NAME: [TYPE, LABELS, NOTE]`. HELP texts come from the source;
# a metric that has none needs a note.

# String literals that only look like metric names.
not_metrics: [culvert_require_waypoint, istio_converted_static_strict, istio_version]

sections:
- title: All programs
  programs: [ztunnel, waypoint, istiod-lite, redirect]
  metrics:
    culvert_accept_exhausted_total: [counter, listener, ""]
    culvert_log_lines_lost_total: [counter, "", "Log lines dropped while the log could not be written."]
    culvert_log_write_failures_total: [counter, "", "Failed writes to the log."]
    process_cpu_seconds_total: [counter, "", ""]
    process_max_fds: [gauge, "", ""]
    process_open_fds: [gauge, "", ""]
    process_resident_memory_bytes: [gauge, "", ""]
    process_start_time_seconds: [gauge, "", ""]
    process_virtual_memory_bytes: [gauge, "", ""]

- title: ztunnel and waypoint
  programs: [ztunnel, waypoint]
  metrics:
    culvert_crl_certificates: [gauge, "", ""]
    culvert_crl_load_failures_total: [counter, "", ""]
    culvert_own_certificates_revoked: [gauge, "", ""]
    culvert_telemetry_dropped_total: [counter, reason signal, "`signal` is `logs` or `traces`."]
    culvert_telemetry_exported_total: [counter, signal, ""]
    culvert_telemetry_retries_total: [counter, signal, ""]
    culvert_workload_certificate_expiry_timestamp_seconds: [gauge, "", ""]
    culvert_workload_certificates: [gauge, state, "`valid`; `expiring`: in the last quarter of its lifetime, so its renewal is overdue; `expired`; `missing`: none was issued yet."]
    culvert_xds_connected: [gauge, "", ""]
    culvert_xds_foreign_control_plane: [gauge, "", ""]
    culvert_xds_resources_out_of_sync: [gauge, url, "At most 1,024 per type, and 0 without a stream."]
    culvert_xds_resources_refused_total: [counter, url, "`url` is the xDS type URL."]
    istio_build: [gauge, component tag, "Always 1. `tag` is the version."]
    istio_crl_policy_rejections_total: [counter, reporter, ""]
    istio_crl_untracked_connections_total: [counter, reporter, ""]
    istio_xds_connection_terminations_total: [counter, reason, "`ConnectionError`: the stream could not be opened. `Reconnect`: a routine disconnect. `Error`: the control plane returned an error. `Complete`: it closed the stream."]
    istio_xds_message_bytes_total: [counter, url, ""]
    istio_xds_message_total: [counter, url, ""]
    tokio_global_queue_depth: [gauge, "", ""]
    tokio_num_alive_tasks: [gauge, "", ""]
    tokio_num_workers: [gauge, "", ""]
    tokio_worker_park_count_total: [counter, worker, ""]
    tokio_worker_park_unpark_count_total: [counter, worker, ""]
    tokio_worker_total_busy_duration_seconds_total: [counter, worker, ""]

- title: ztunnel
  programs: [ztunnel]
  label_sets:
    DNS: request_query_type request_protocol source_canonical_service source_canonical_revision
    LOCALITY: source_region source_zone destination_region destination_zone
    SOURCE: &source source_workload source_workload_namespace source_principal source_app source_version source_canonical_service source_canonical_revision source_cluster
    TRAFFIC: &traffic reporter request_protocol response_flags connection_security_policy destination_service destination_service_name destination_service_namespace destination_workload destination_workload_namespace destination_principal destination_app destination_version destination_canonical_service destination_canonical_revision destination_cluster
  metrics:
    culvert_authorization_decisions_total: [counter, mode policy result rule, "Decisions of dry-run policies; `mode` is always `dry-run`."]
    culvert_connect_retries_total: [counter, destination_service reason, "`reason` is `handshake`, `peer_identity`, `refused`, `status`, `timeout`, `tunnel` or `unreachable`."]
    culvert_connections_refused_total: [counter, reason, "`connections`: the pod's share of the file descriptors, or `MAX_CONNECTIONS_PER_POD`. `half_open_tunnels`: `MAX_HALF_OPEN_TUNNELS_PER_POD`. Also counts refusals whose log line is throttled."]
    culvert_dns_refused_total: [counter, reason, "`pod_busy`, `node_busy`: too many queries in flight. `unknown_source`: the pod's workload is unknown. `unreadable`: an invalid query. `upstream`: forwarding failed."]
    culvert_ejected_endpoints: [gauge, "", ""]
    culvert_endpoint_ejections_total: [counter, "", ""]
    culvert_handover_connections_drained_total: [counter, reason, "`unsupported`, `h2_engine`, `double_hbone`, `unsettled` or `refused`; see [Upgrade](../install.md#upgrade)."]
    culvert_handover_connections_moved_total: [counter, "", "Each also counts as opened in the new process, whose byte counters start at the move."]
    culvert_handshakes_refused_total: [counter, reason, "Failed inbound TLS handshakes, also those whose log line is throttled. `gone`: the peer closed the connection. `refused_by_peer`: it sent an alert. `protocol`: ALPN mismatch. `incompatible`: no common TLS parameters. `misbehaved`: it violated TLS. `not_tls`, `timeout` and `other` are as named. The others concern its certificate: `no_certificate`, `bad_certificate`, `bad_signature`, `expired`, `not_valid_yet`, `revoked`, `unknown_issuer`, `no_identity`, `wrong_identity`, `trust_domain`."]
    culvert_on_demand_lookups_total: [counter, result, "`answered`; `refused`: too many lookups; `stale`: timed out, and an earlier response was used; `timeout`."]
    culvert_zds_refused_total: [counter, reason, "Failed requests of the node agent. `pod`: the request failed for one pod. These end the connection: `unreadable` (an invalid message), `protocol` (an unexpected one), `connection` (closed, failed or draining)."]
    istio_dns_requests_total: [counter, DNS, ""]
    istio_dns_upstream_failures_total: [counter, DNS, "Timeouts, and every error code but NXDOMAIN."]
    istio_dns_upstream_request_duration_seconds: [histogram, DNS, ""]
    istio_dns_upstream_requests_total: [counter, DNS, ""]
    istio_on_demand_dns_total: [counter, SOURCE hostname, ""]
    istio_tcp_connections_closed_total: [counter, SOURCE TRAFFIC LOCALITY, ""]
    istio_tcp_connections_failed_total: [counter, SOURCE TRAFFIC LOCALITY, ""]
    istio_tcp_connections_opened_total: [counter, SOURCE TRAFFIC LOCALITY, "`reporter` is `source` or `destination`."]
    istio_tcp_received_bytes_total: [counter, SOURCE TRAFFIC LOCALITY, ""]
    istio_tcp_sent_bytes_total: [counter, SOURCE TRAFFIC LOCALITY, ""]
    istio_tcp_sockets_open: [gauge, reporter, ""]
    workload_manager_active_proxy_count: [gauge, "", ""]
    workload_manager_pending_proxy_count: [gauge, "", ""]
    workload_manager_proxies_started_total: [counter, "", ""]
    workload_manager_proxies_stopped_total: [counter, "", ""]

- title: waypoint
  programs: [waypoint]
  label_sets:
    REQUEST: response_code grpc_response_status
    SOURCE: *source
    TRAFFIC: *traffic
  metrics:
    culvert_authorization_decisions_total: [counter, mode policy result rule, "`mode` is `enforced` or `dry-run`; `result` is `allowed` or `denied`."]
    culvert_authorizer_questions_total: [counter, authorizer result, "`authorizer` is the extension provider. `passed`: the check failed, and `failOpen` let the request through."]
    culvert_connect_retries_total: [counter, "", ""]
    culvert_connections_refused_total: [counter, flag, "See [response flags](access-log.md#response-flags)."]
    culvert_endpoint_ejections_total: [counter, "", ""]
    culvert_gateway_connections_refused_total: [counter, reason, "`reason` is `connection_limit`, `handshake_limit`, `handshake_timeout`, `inactivity_timeout`, `proxy_header`, `client_hello`, `no_listener`, `no_certificate`, `client_certificate`, `handshake` or `listener_removed`."]
    culvert_gateway_unbound_ports: [gauge, "", ""]
    culvert_rate_limited_requests_total: [counter, route, ""]
    culvert_route_request_duration_milliseconds: [histogram, route response_code_class destination_service_namespace destination_service_name grpc_response_status response_flags, "Only gRPC requests have `grpc_response_status`, and only denied ones `response_flags`."]
    culvert_route_requests_total: [counter, route response_code_class, ""]
    culvert_tokens_refused_total: [counter, reason, "`reason` is the error's text, such as `Jwt is expired`."]
    culvert_wasm_cache_bytes: [gauge, "", ""]
    culvert_wasm_plugin_loads_total: [counter, result, "`result` is `loaded`, `fetch_failed`, `compile_failed`, `start_failed`, `invalid`, `limit` or `unsupported`."]
    culvert_wasm_plugins: [gauge, state, "`state` is `loading`, `loaded`, `failed` or `unsupported`."]
    istio_request_bytes: [histogram, SOURCE TRAFFIC REQUEST, ""]
    istio_request_duration_milliseconds: [histogram, SOURCE TRAFFIC REQUEST, ""]
    istio_request_messages_total: [counter, SOURCE TRAFFIC REQUEST, ""]
    istio_requests_total: [counter, SOURCE TRAFFIC REQUEST, "`reporter` is `waypoint`. Only gRPC requests have `grpc_response_status`."]
    istio_response_bytes: [histogram, SOURCE TRAFFIC REQUEST, ""]
    istio_response_messages_total: [counter, SOURCE TRAFFIC REQUEST, ""]
    istio_tcp_connections_closed_total: [counter, SOURCE TRAFFIC, ""]
    istio_tcp_connections_opened_total: [counter, SOURCE TRAFFIC, ""]
    istio_tcp_received_bytes_total: [counter, SOURCE TRAFFIC, ""]
    istio_tcp_sent_bytes_total: [counter, SOURCE TRAFFIC, ""]

- title: istiod-lite
  programs: [istiod-lite]
  metrics:
    citadel_server_cert_chain_expiry_timestamp: [gauge, "", "When the CA's certificate chain expires, in Unix seconds."]
    citadel_server_csr_count: [counter, "", "Certificate requests."]
    citadel_server_csr_count_total: [counter, "", "The same."]
    citadel_server_root_cert_expiry_timestamp: [gauge, "", "When the root certificate expires, in Unix seconds."]
    citadel_server_success_cert_issuance_count: [counter, "", "Certificates issued."]
    citadel_server_success_cert_issuance_count_total: [counter, "", "The same."]
    culvert_ca_refused_total: [counter, reason, "Refused certificate requests. The caller: `no_token`, `token` (invalid), `token_review` (the API server is unavailable), `cluster` (a wrong or missing cluster ID), `identity`. A ztunnel that asks for a pod's identity: `not_trusted` (it may not), `no_pod`, `other_uid`, `other_service_account`, `ended`, `no_node`, `other_node` (its own pod does not match its token), `not_on_node` (no such pod on its node), `foreign_trust_domain`, `no_identity` (an invalid SPIFFE ID). Signing: `request` (an invalid CSR), `validity` (too long), `signer_expired`, `signer_not_yet_valid`, `signing`."]
    culvert_ca_waits_for_certificates: [gauge, "", "Certificates that a step of a [root rotation](../guides/certificates.md#rotate-the-root) waits for."]
    culvert_config_problems: [gauge, "", "Invalid fields, conflicts and unreadable input. Other [findings](../troubleshooting.md#findings) are not counted."]
    culvert_istiod_live: [gauge, "", "1 while Istio's istiod runs in the cluster."]
    culvert_jwks_fetches_total: [counter, result, "Fetches of an issuer's keys: `fetched` or `failed`."]
    culvert_leader: [gauge, "", "1 on the leader."]
    culvert_root_configmap_write_failures_total: [counter, "", "Failed writes of the ConfigMap `istio-ca-root-cert`."]
    culvert_status_write_conflicts_total: [counter, "", "Status writes that found a newer version of the object."]
    culvert_status_write_failures_total: [counter, "", "Status writes that failed otherwise."]
    culvert_waypoint_write_failures_total: [counter, "", "Failed reads and writes of a waypoint's Kubernetes objects."]
    culvert_xds_connections_displaced_total: [counter, "", "Connections evicted at the limit of 10,000."]
    culvert_xds_handshake_failures_total: [counter, reason, "Failed TLS handshakes. `crowded`: evicted at the limit of 256 pending handshakes. `timeout`. `handshake`: any other error."]
    culvert_xds_refused_total: [counter, reason, "Refused xDS streams and requests. `no_token`, `token`, `token_review`: as for the CA. `identity`: the node metadata does not match the token. `gateway`: a pod named another's Gateway. `type`: a type that is not served, as Envoy requests. `stream_limit`: over 128 streams of one pod. `malformed`. `debug`: a debug request."]
    istio_build: [gauge, component tag, "Always 1. `component` is `pilot`."]
    pilot_info: [gauge, version, "Always 1."]
    pilot_proxy_convergence_time: [histogram, "", ""]
    pilot_push_triggers: [counter, type, "`type` is `ambient`."]
    pilot_services: [gauge, "", ""]
    pilot_total_xds_rejects: [counter, type, "As `pilot_xds_pushes`, also with `_total`."]
    pilot_xds: [gauge, "", "Unlike Istio's, it has no `version` label."]
    pilot_xds_config_size_bytes: [histogram, type, "`type` is the type URL."]
    pilot_xds_expired_nonce: [counter, type, "As `pilot_xds_pushes`, also with `_total`."]
    pilot_xds_push_time: [histogram, type, ""]
    pilot_xds_pushes: [counter, type, "`type` is `wds` (addresses), `wads` (authorization), `waypoint`, `waypoint_service` or `connection_logs`. Also exposed with `_total`, where the first two are `address` and `authorization`."]

- title: redirect (the node agent)
  programs: [redirect]
  metrics:
    redirect_captured_pods: [gauge, "", ""]
    redirect_cni_repaired_total: [counter, "", ""]
    redirect_dns_unanswered_pods: [gauge, "", "Pods whose DNS is not captured, because ztunnel does not listen there."]
    redirect_drift_repaired_total: [counter, where, "`where` is `pod` or `node`."]
    redirect_failures_total: [counter, step, "`capture`, `release`: a pod joins or leaves. `annotate`: its annotation. `remember`: its checkpoint. `resolver`: the check for a DNS listener. `check`: the periodic rule check. `host`: the node's probe sets. `canary`: the capture self-test. `takeover`: deleting Istio's rules."]
    redirect_istio_rules_removed_total: [counter, where, ""]
    redirect_plugin_refused_total: [counter, reason, "Invalid requests of the CNI plugin. `body`, `timeout`: the body could not be read. `json`: it is invalid. `path`: an unknown route."]
    redirect_sandboxes_found_total: [counter, "", ""]
    redirect_uncaptured_pods: [gauge, "", "They have no capture rules, or ztunnel rejected them."]
    redirect_wrong_namespaces_total: [counter, reason, "`host`: it is the node's own. `taken`: it belongs to another running pod. `address`: it lacks the pod's IP. `nameless`: the pod has no IP to check."]
    redirect_ztunnel_dropped_total: [counter, "", "ZDS connections that ended with an error."]

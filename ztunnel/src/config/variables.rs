// SPDX-License-Identifier: Apache-2.0
//! The environment variables with their defaults, as `ztunnel help` prints them.

use identity::tls::CipherSuites;
use ops::env_vars::{Variable, variable};

/// Names match Istio's where Istio has the setting.
pub const VARIABLES: &[Variable] = &[
    variable(
        "NODE_NAME",
        "",
        "name of this node; workloads of other nodes get no proxy here",
    ),
    variable(
        "PROXY_MODE",
        "shared",
        "shared: the pods of a node; dedicated: one workload in ztunnel's own network namespace",
    ),
    variable(
        "PROXY_WORKLOAD_INFO",
        "",
        "dedicated mode: NAMESPACE/NAME/SERVICE_ACCOUNT of the workload",
    ),
    variable(
        "OUTPUT_CERTS",
        "",
        "dedicated mode: directory that stores each new key, certificate and roots, and the last configuration",
    ),
    variable(
        "PROV_CERT",
        "",
        "dedicated mode: directory of the certificate that authenticates to the control plane",
    ),
    variable(
        "STORED_CONFIG_MAX_AGE",
        "24h",
        "dedicated mode: maximum age of the stored configuration with which a start serves without the control plane; 0s stores none",
    ),
    variable(
        "ISTIO_META_AUTO_REGISTER_GROUP",
        "",
        "dedicated mode: the WorkloadGroup from which the control plane creates the WorkloadEntry GROUP-ADDRESS, which replaces the name in PROXY_WORKLOAD_INFO",
    ),
    variable(
        "NOTIFY_SOCKET",
        "",
        "set by systemd; in dedicated mode, ztunnel reports there that it is ready, after 30 s at the latest",
    ),
    variable(
        "READINESS_PROBE",
        "",
        "dedicated mode: JSON file with a WorkloadGroup's probe; the machine gets traffic only while it passes",
    ),
    variable(
        "TUNNEL_PORTS",
        "*",
        "dedicated mode: the ports that HBONE tunnels may reach, separated by commas; * and auto allow all",
    ),
    variable("NETWORK", "", "network of this node"),
    variable(
        "CLUSTER_ID",
        "Kubernetes",
        "cluster id; ISTIO_META_CLUSTER_ID wins",
    ),
    variable("INSTANCE_IP", "", "ztunnel's pod IP, part of the node id"),
    variable("POD_NAME", "", "ztunnel's pod name, part of the node id"),
    variable(
        "POD_NAMESPACE",
        "",
        "ztunnel's namespace, part of the node id",
    ),
    variable("ISTIO_META_*", "", "node metadata as text"),
    variable("ISTIO_METAJSON_*", "", "node metadata as JSON"),
    variable(
        "ISTIO_META_ISTIO_VERSION",
        "unknown",
        "tag of the build metric",
    ),
    variable(
        "PROXY_CONFIG",
        "",
        "ProxyConfig document; overrides ./etc/istio/config/mesh",
    ),
    variable(
        "KUBERNETES_SERVICE_HOST",
        "",
        "its presence selects the in-cluster control plane",
    ),
    variable(
        "XDS_ADDRESS",
        "https://localhost:15012",
        "xDS server address; empty disables xDS",
    ),
    variable(
        "XDS_ROOT_CA",
        "./var/run/secrets/istio/root-cert.pem",
        "file, PEM text, or SYSTEM",
    ),
    variable(
        "XDS_ON_DEMAND",
        "false",
        "true: subscribe only to local workloads and the destinations in use; excludes DNS capture",
    ),
    variable(
        "XDS_ON_DEMAND_TIMEOUT",
        "5s",
        "time a connection waits for on-demand lookups",
    ),
    variable("ALT_XDS_HOSTNAME", "", "another server name to accept"),
    variable("XDS_HEADER_*", "", "additional gRPC headers (secret)"),
    variable(
        "CA_ADDRESS",
        "https://localhost:15012",
        "certificate authority",
    ),
    variable(
        "CA_ROOT_CA",
        "./var/run/secrets/istio/root-cert.pem",
        "file, PEM text, or SYSTEM",
    ),
    variable("ALT_CA_HOSTNAME", "", "another server name to accept"),
    variable("CA_HEADER_*", "", "additional gRPC headers (secret)"),
    variable(
        "SPIRE_ADMIN_SOCKET",
        "",
        "path of the SPIRE agent's Delegated Identity API; if set, certificates come from there and not from CA_ADDRESS",
    ),
    variable(
        "HOST_PROC",
        "/host/proc",
        "the node's /proc, for the processes that the SPIRE agent attests",
    ),
    variable(
        "AUTH_TOKEN",
        "./var/run/secrets/tokens/istio-token",
        "file or literal token (secret)",
    ),
    variable("SECRET_TTL", "24h", "requested lifetime of certificates"),
    variable(
        "REMOTE_TRUST_DOMAINS",
        "",
        "linked clusters with another trust domain, whose clients are accepted: CLUSTER=DOMAIN, separated by commas",
    ),
    variable(
        "COMPLIANCE_POLICY",
        "",
        "pqc: only the key exchange X25519MLKEM768, with peers and the control plane. fips-140-3: only P-256 and P-384; needs a FIPS build",
    ),
    variable(
        "MESH_CIPHER_SUITES",
        CipherSuites::DEFAULT,
        "cipher suites for peers and the control plane, the preferred one first; the client's order decides",
    ),
    variable(
        "TLS12_ENABLED",
        "false",
        "ignored with a warning: only TLS 1.3 is supported",
    ),
    variable(
        "CRL_PATH",
        "",
        "file of certificate revocation lists, PEM or DER; reloaded on change",
    ),
    variable(
        "LOCAL_XDS_PATH",
        "",
        "file with workloads, services and policies",
    ),
    variable("LOCAL_XDS", "", "like LOCAL_XDS_PATH, but inline"),
    variable(
        "INPOD_UDS",
        "/var/run/ztunnel/ztunnel.sock",
        "ZDS socket of the node agent",
    ),
    variable(
        "INPOD_PORT_REUSE",
        "true",
        "let the next process bind the same ports",
    ),
    variable("PACKET_MARK", "1337", "packet mark of ztunnel's sockets"),
    variable(
        "ENABLE_ORIG_SRC",
        "",
        "keep client addresses: true required, false never, unset where possible",
    ),
    variable("IPV6_ENABLED", "true", "listen on IPv6 too"),
    variable(
        "SAME_NODE_SHORTCUT",
        "false",
        "connect pods on this node without TLS: true, false, or a list of namespaces that both pods must be in",
    ),
    variable(
        "LOCALHOST_APP_TUNNEL",
        "true",
        "deliver PROXY protocol connections to the pod's loopback",
    ),
    variable(
        "ISTIO_META_DNS_CAPTURE",
        "true",
        "enable the DNS proxy; any value but true disables it",
    ),
    variable(
        "ISTIO_META_DNS_PROXY_ADDR",
        "localhost:15053",
        "DNS listen address on the pod's loopback: localhost:PORT or IP:PORT",
    ),
    variable(
        "CLUSTER_DOMAIN",
        "cluster.local",
        "the cluster's domain, for DNS",
    ),
    variable(
        "PREFERED_SERVICE_NAMESPACE",
        "",
        "namespace preferred when several services share a hostname (the spelling is Istio's)",
    ),
    variable(
        "RESOLV_CONF",
        "/etc/resolv.conf",
        "file listing the upstream DNS servers, which are queried from inside the pod",
    ),
    variable(
        "ENABLE_RESPONSE_BAGGAGE",
        "true",
        "send baggage in responses and read the baggage of peers",
    ),
    variable("KEEPALIVE_ENABLED", "true", "TCP keepalive"),
    variable(
        "KEEPALIVE_TIME",
        "30s",
        "idle time before the first probe; from 60s on, an idle half-closed connection is lost",
    ),
    variable("KEEPALIVE_INTERVAL", "5s", "time between probes"),
    variable(
        "KEEPALIVE_RETRIES",
        "6",
        "unanswered probes that end a connection",
    ),
    variable(
        "USER_TIMEOUT_ENABLED",
        "false",
        "set TCP_USER_TIMEOUT to the total keepalive time",
    ),
    variable(
        "APPLICATION_CONGESTION_CONTROL",
        "reno",
        "for sockets within a pod, where pacing (bbr) only adds cost; system: the pod's default",
    ),
    variable(
        "TUNNEL_CONGESTION_CONTROL",
        "system",
        "for tunnels, which cross the real network; system: the pod's default",
    ),
    variable(
        "APPLICATION_SOCKET_BUFFER",
        "0",
        "bytes, for sockets within a pod; 0: 128 KiB to receive from a client, so that little is acknowledged ahead of its server, and otherwise kernel autotuning",
    ),
    variable(
        "TUNNEL_SOCKET_BUFFER",
        "0",
        "bytes, for tunnels; 0: kernel autotuning, which high-latency links need",
    ),
    variable(
        "POOL_MAX_STREAMS_PER_CONNECTION",
        "100",
        "maximum connections multiplexed over one tunnel",
    ),
    variable(
        "POOL_ALWAYS_SPREAD",
        "false",
        "give connections tunnels of their own, up to 16 for a destination, also before the network has limited a shared one",
    ),
    variable(
        "POOL_UNUSED_RELEASE_TIMEOUT",
        "5m",
        "idle timeout of a pooled tunnel; additional tunnels opened for a burst close after 1s",
    ),
    variable(
        "HBONE_ENGINE",
        "native",
        "HBONE implementation: native (in-place TLS records and frames) or h2 (h2 and rustls)",
    ),
    variable(
        "HTTP2_STREAM_WINDOW_SIZE",
        "4194304",
        "bytes in flight per connection, once its receiver keeps up",
    ),
    variable(
        "HTTP2_CONNECTION_WINDOW_SIZE",
        "16777216",
        "bytes in flight per tunnel",
    ),
    variable("HTTP2_FRAME_SIZE", "1048576", "largest frame accepted"),
    variable(
        "MAX_CONNECTIONS_PER_POD",
        "0",
        "maximum open connections per pod; 0: pods share the file descriptor limit",
    ),
    variable(
        "MAX_HALF_OPEN_TUNNELS_PER_POD",
        "1024",
        "maximum pending tunnel handshakes per pod, at most half its connection limit; the oldest is evicted",
    ),
    variable(
        "HANDOVER_UDS",
        "",
        "hot restart socket; default: INPOD_UDS with the extension .handover; none: disabled",
    ),
    variable(
        "HANDOVER_CONNECTIONS",
        "true",
        "move open connections to the new process in a hot restart; false in either process: the old one drains them",
    ),
    variable(
        "HANDOVER_DRAIN_DEADLINE",
        "24h",
        "drain timeout of the connections that stay in the old process after a hot restart",
    ),
    variable(
        "HANDOVER_PROBATION",
        "",
        "time a replaced process stays ready to resume if its successor fails; connections move after it, or on SIGTERM; default: 10s, or no limit if the successor is in another pod",
    ),
    variable(
        "HANDOVER_READY_DELAY",
        "5s",
        "time a process serves before it becomes ready, after it has taken over from another pod; a rollout keeps that pod until then",
    ),
    variable(
        "HANDOVER_SETTLE_TIMEOUT",
        "15s",
        "time a replaced process keeps trying to move connections that are being opened or reset, or were refused",
    ),
    variable(
        "HANDOVER_TRIM_DELAY",
        "20s",
        "time after the probation until a replaced process drops the state that only new connections need",
    ),
    variable(
        "DNS_TCP_IDLE_TIMEOUT",
        "5s",
        "time a pod's DNS connection may go without a query, or leave a response unread",
    ),
    variable(
        "ENABLE_UDP",
        "false",
        "whether pods with the label culvert.io/udp=enabled have their UDP tunnelled",
    ),
    variable(
        "UDP_IDLE_TIMEOUT",
        "120s",
        "time without a datagram after which a UDP flow ends",
    ),
    variable(
        "MAX_UDP_FLOWS_PER_POD",
        "1024",
        "maximum UDP flows per pod, each for outbound, tunnelled inbound and plaintext inbound; the longest idle is evicted",
    ),
    variable(
        "SOCKS5_HANDSHAKE_TIMEOUT",
        "10s",
        "time a SOCKS5 client has to complete its request",
    ),
    variable(
        "POLICY_WAIT_TIMEOUT",
        "5s",
        "time a connection waits for a policy that its destination names, before it is denied",
    ),
    variable(
        "WORKLOAD_WAIT_TIMEOUT",
        "5s",
        "time a connection waits for the control plane to describe its local pod",
    ),
    variable(
        "NEW_POD_WAIT_TIMEOUT",
        "15s",
        "time after a pod is added during which its connections wait for its workload and certificate",
    ),
    variable(
        "CONNECTION_TERMINATION_DEADLINE",
        "",
        "drain timeout at shutdown",
    ),
    variable(
        "TERMINATION_GRACE_PERIOD_SECONDS",
        "",
        "sets the default drain timeout: 5 s less than this (1 s less if this is at most 10 s)",
    ),
    variable(
        "ZTUNNEL_WORKER_THREADS",
        "",
        "proxy threads: number or percentage of CPUs; 0: all",
    ),
    variable(
        "ZTUNNEL_CPU_LIMIT",
        "",
        "CPUs available, if not the machine's; without a CPU limit a quarter of them get threads",
    ),
    variable(
        "ZTUNNEL_RESOURCE_CPU_LIMIT",
        "",
        "CPU limit as a quantity; one thread for each CPU",
    ),
    variable(
        "ZTUNNEL_RESOURCE_CPU_REQUEST",
        "",
        "CPU request as a quantity",
    ),
    variable(
        "RUST_LOG",
        "info",
        "level, or target=level, separated by commas; access=off: no access log",
    ),
    variable("LOG_FORMAT", "plain", "plain or json"),
    variable(
        "AUTHZ_POLICY_INFO_LOGGING",
        "false",
        "log policy decisions at info level",
    ),
    variable(
        "UNSTABLE_ENABLE_SOCKS5",
        "false",
        "true: pods can reach the mesh by SOCKS5 at 127.0.0.1:15080",
    ),
];

/// Istio's variables that are rejected if set to a value that this build does not support.
pub const RESTRICTED_VARIABLES: &[Variable] = &[
    variable("ENABLE_PROXY", "true", "only true"),
    variable("FAKE_CA", "false", "only false"),
];

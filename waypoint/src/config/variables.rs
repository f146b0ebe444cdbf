// SPDX-License-Identifier: Apache-2.0
//! The environment variables with their defaults and help texts, as printed by `waypoint help`.

use http_client::proxy;
use identity::tls::CipherSuites;
use ops::env_vars::{Variable, variable};

pub const VARIABLES: &[Variable] = &[
    variable(
        "PROXY_MODE",
        "waypoint",
        "waypoint, gateway for an ingress gateway, east-west for an east-west gateway, or east-west-passthrough for one with TLS passthrough listeners",
    ),
    variable(
        "GATEWAY_NAME",
        "",
        "name of the Gateway that this waypoint serves, in the pod's namespace; optional for a gateway",
    ),
    variable("POD_NAME", "", "name of this pod"),
    variable("POD_NAMESPACE", "", "namespace of this pod"),
    variable(
        "SERVICE_ACCOUNT",
        "default",
        "service account of this pod, which determines its identity",
    ),
    variable("INSTANCE_IP", "", "IP address of this pod"),
    variable("NODE_NAME", "", "node of this pod"),
    variable("TRUST_DOMAIN", "cluster.local", "SPIFFE trust domain"),
    variable("NETWORK", "", "network of this pod"),
    variable(
        "CLUSTER_ID",
        "Kubernetes",
        "cluster id; ISTIO_META_CLUSTER_ID takes precedence",
    ),
    variable("ISTIO_META_*", "", "node metadata as text"),
    variable("ISTIO_METAJSON_*", "", "node metadata as JSON"),
    variable(
        "ISTIO_META_ISTIO_VERSION",
        "unknown",
        "tag of the build metric",
    ),
    variable(
        "XDS_ADDRESS",
        "https://istiod.istio-system.svc:15012",
        "address of the xDS server",
    ),
    variable(
        "XDS_ROOT_CA",
        "./var/run/secrets/istio/root-cert.pem",
        "file, PEM text, or SYSTEM",
    ),
    variable(
        "CA_ADDRESS",
        "https://istiod.istio-system.svc:15012",
        "address of the CA",
    ),
    variable(
        "CA_ROOT_CA",
        "./var/run/secrets/istio/root-cert.pem",
        "file, PEM text, or SYSTEM",
    ),
    variable(
        "SPIRE_SOCKET",
        "",
        "path of the SPIRE agent's Workload API; if set, the certificate comes from there and not from CA_ADDRESS",
    ),
    variable(
        "AUTH_TOKEN",
        "./var/run/secrets/tokens/istio-token",
        "file with the service account token",
    ),
    variable(
        "CRL_PATH",
        "",
        "file of certificate revocation lists, PEM or DER; watched for changes",
    ),
    variable("SECRET_TTL", "24h", "requested certificate lifetime"),
    variable(
        "MAX_TUNNELS",
        "10000",
        "maximum concurrent inbound HBONE tunnels; further ones wait",
    ),
    variable(
        "MAX_CONNECTIONS",
        "65536",
        "maximum concurrent connections in those tunnels; further ones are rejected. A gateway instead closes the oldest connection of the client that has the most",
    ),
    variable(
        "MAX_REQUESTS_PER_ENDPOINT",
        "1024",
        "maximum in-flight requests to one endpoint per worker thread; further ones get 503. For a gateway the default is 65536",
    ),
    variable(
        "MAX_IDLE_CONNECTIONS",
        "8192",
        "maximum idle HTTP/1 connections to endpoints; above it, the longest idle are closed",
    ),
    variable(
        "HTTP2_MAX_CONCURRENT_STREAMS",
        "2000",
        "requests that a client may have open on one HTTP/2 connection; further ones wait at the client. The default for a gateway is 100",
    ),
    variable(
        "MAX_RETRY_BODY_BYTES",
        "65536",
        "bytes of a request body that are kept for a retry; a request that has sent more is not retried",
    ),
    variable(
        "MAX_HEADER_BYTES",
        "61440",
        "size of the headers of one request or response, from 8192; a larger request gets 431",
    ),
    variable(
        "MAX_HEADER_COUNT",
        "100",
        "headers of one HTTP/1 request or response; a request with more gets 431",
    ),
    variable(
        "MAX_TLS_HANDSHAKES",
        "4096",
        "gateway: maximum connections in their PROXY header or TLS handshake; above it, the oldest of the client that has the most is closed",
    ),
    variable(
        "HANDSHAKE_TIMEOUT",
        "10s",
        "gateway: time for a client to send its PROXY header and complete the TLS handshake",
    ),
    variable(
        "HTTP_HEADER_TIMEOUT",
        "10s",
        "gateway: time for a client to send its first bytes, and the headers of an HTTP/1 request",
    ),
    variable(
        "HTTP_IDLE_TIMEOUT",
        "1h",
        "gateway: how long an HTTP connection stays open without a request",
    ),
    variable(
        "UDP_IDLE_TIMEOUT",
        "120s",
        "gateway: time without a datagram after which a UDP flow ends",
    ),
    variable(
        "MAX_UDP_FLOWS_PER_LISTENER",
        "1024",
        "gateway: maximum flows of a UDP listener; the longest idle is evicted",
    ),
    variable(
        "CONNECTION_INACTIVITY_TIMEOUT",
        "1h",
        "gateway: how long any client connection stays open without a byte in either direction; it is closed at most a quarter later",
    ),
    variable(
        "HTTP2_MAX_RESETS",
        "100",
        "gateway: HTTP/2 streams that a client may reset soon after opening them; above it the connection is closed, unless most of its streams are served",
    ),
    variable(
        "HTTP_UPGRADES",
        "websocket",
        "protocols that a request may upgrade to, separated by commas; no policy sees what follows an upgrade",
    ),
    variable(
        "ALLOW_LINK_LOCAL_ENDPOINTS",
        "false",
        "connect to link-local endpoints, such as a cloud's metadata service; any namespace's route can then name them",
    ),
    variable(
        "WASM_MAX_PLUGINS",
        "32",
        "maximum Wasm plugins of one namespace; further ones fail to load",
    ),
    variable(
        "ROOT_NAMESPACE",
        "istio-system",
        "the mesh's root namespace; a plugin of any namespace but this and the proxy's own is foreign",
    ),
    variable(
        "WASM_READY_TIMEOUT",
        "25s",
        "how long after its start the proxy may stay unready to load plugins, unless another replica is ready; keep it below the startup probe's limit",
    ),
    variable(
        "WASM_MAX_COMPILE_MEMORY_BYTES",
        "805306368",
        "memory to compile one module of the proxy's own or the root namespace; any module also gets at most 32 MiB plus 256 times its size",
    ),
    variable(
        "WASM_COMPILE_CPU_TIME",
        "3m",
        "CPU time to compile one module",
    ),
    variable(
        "WASM_ALLOWED_HOST_ENV",
        "",
        "variables of this process that any plugin may read with valueFrom: HOST besides those of the node's metadata, separated by commas",
    ),
    variable(
        "WASM_MODULE_SOURCE",
        "",
        "who fetches modules: control-plane or proxy; the default is proxy only if one of the proxy's variables for fetching, forward proxies or trusted roots is set",
    ),
    variable(
        "WASM_INSECURE_REGISTRIES",
        "",
        "registries and HTTPS servers of modules that need no valid certificate, as host or host:port, separated by commas, or *; such a registry may also use plain HTTP",
    ),
    proxy::HTTP_PROXY,
    proxy::HTTPS_PROXY,
    proxy::NO_PROXY,
    variable(
        "WASM_HTTP_REQUEST_TIMEOUT",
        "15s",
        "how long a module's server or registry may stay silent",
    ),
    variable(
        "WASM_HTTP_REQUEST_MAX_RETRIES",
        "5",
        "attempts of each request for a module",
    ),
    variable(
        "WASM_FETCH_TIMEOUT",
        "1m",
        "time to fetch one module, with all attempts; a failed fetch is repeated after 1 s to 5 min",
    ),
    variable(
        "ISTIO_WASM_MAX_BINARY_SIZE_BYTES",
        "67108864",
        "size of a module, as downloaded and as unpacked",
    ),
    variable(
        "WASM_MAX_CACHE_BYTES",
        "67108864",
        "size of all downloaded modules that are kept in memory; 0: no cache",
    ),
    variable(
        "WASM_MODULE_EXPIRY",
        "24h",
        "how long a module stays in the cache after it was last loaded",
    ),
    variable(
        "WASM_PURGE_INTERVAL",
        "1h",
        "how often expired modules are removed from the cache",
    ),
    variable(
        "WASM_MAX_MEMORY_BYTES",
        "268435456",
        "memory of one VM; a plugin has one VM per worker thread",
    ),
    variable(
        "WASM_MAX_NAMESPACE_MEMORY_BYTES",
        "268435456",
        "memory of the machine code and all VMs of one foreign namespace's plugins; as much again to compile one of its modules",
    ),
    variable(
        "WASM_MAX_NAMESPACE_CPU_PERCENT",
        "25",
        "share of each worker's time for one foreign namespace's plugins; their timers get a fifth of it",
    ),
    variable(
        "WASM_MAX_FOREIGN_MEMORY_BYTES",
        "536870912",
        "memory of the machine code and all VMs of all foreign namespaces together",
    ),
    variable(
        "WASM_MAX_BUFFER_BYTES",
        "1048576",
        "size of a body or message that is buffered for a plugin",
    ),
    variable(
        "WASM_MAX_SHARED_BYTES",
        "16777216",
        "size of the shared data of one namespace's plugins, and of their shared queues",
    ),
    variable(
        "WASM_MAX_CALLOUTS",
        "1024",
        "pending HTTP and gRPC calls of one VM",
    ),
    variable(
        "WASM_MAX_METRICS",
        "1000",
        "metrics that one plugin may define",
    ),
    variable(
        "WASM_CALLBACK_CPU_TIME",
        "500ms",
        "CPU time of one callback of a plugin; above it, the VM fails",
    ),
    variable(
        "WASM_START_CPU_TIME",
        "30s",
        "CPU time of each step of a VM's start",
    ),
    variable(
        "REMOTE_TRUST_DOMAINS",
        "",
        "linked clusters with another trust domain, whose clients are accepted: CLUSTER=DOMAIN, separated by commas",
    ),
    variable(
        "COMPLIANCE_POLICY",
        "",
        "pqc: only the key exchange X25519MLKEM768, with peers, the control plane, a gateway's clients and TLS backends. fips-140-3: only P-256 and P-384; needs a FIPS build",
    ),
    variable(
        "MESH_CIPHER_SUITES",
        CipherSuites::DEFAULT,
        "cipher suites for tunnels and the control plane, the preferred one first; the client's order decides",
    ),
    variable(
        "POOL_ALWAYS_SPREAD",
        "false",
        "give connections tunnels of their own, up to 16 for a destination, also before the network has limited a shared one",
    ),
    variable(
        "HBONE_ENGINE",
        "native",
        "HBONE implementation: native (in-place TLS records and frames) or h2 (h2 and rustls)",
    ),
    variable(
        "TERMINATION_GRACE_PERIOD_SECONDS",
        "",
        "grace period of the pod; the drain ends before it does",
    ),
    variable(
        "CONNECTION_TERMINATION_DEADLINE",
        "",
        "how long connections may stay open after SIGTERM",
    ),
    variable(
        "DRAIN_IDLE_TIMEOUT",
        "2s",
        "how long after SIGTERM an idle HTTP/1 connection stays open for one more request",
    ),
    variable(
        "DRAIN_ACCEPT_PERIOD",
        "5s",
        "gateway: how long after SIGTERM new connections are still accepted, unless the pod or the mesh sets terminationDrainDuration",
    ),
    variable(
        "WAYPOINT_WORKER_THREADS",
        "",
        "proxy threads: number or percentage of CPUs; 0: all",
    ),
    variable(
        "RUST_LOG",
        "info",
        "level, or target=level, separated by commas; access=off: no access log",
    ),
    variable("LOG_FORMAT", "plain", "plain or json"),
];

// SPDX-License-Identifier: Apache-2.0
//! The flags and environment variables with their defaults, as `istiod-lite --help` prints them.

use http_client::proxy;
use ops::env_vars::{CommandLine, Syntax, Variable, variable};
use spiffe::TrustDomain;

/// The command line of istiod-lite.
pub const COMMAND_LINE: CommandLine = CommandLine {
    name: ("istiod-lite", build_info::version!()),
    usage: "The control plane of the mesh\n\nUsage: istiod-lite [OPTIONS] --state <VALUE>",
    table: VARIABLES,
};

/// Names match Istio's where Istio has the setting.
#[rustfmt::skip]
const VARIABLES: &[Variable] = &[
    variable("SOURCE", "kubernetes",
        "Source of the cluster's objects: `kubernetes` for the API server, or `dir:PATH` for a directory of \
         manifests").flag("source"),
    variable("KUBECONFIG", "",
        "Path of a kubeconfig file; without one, the in-cluster configuration is used").flag("kubeconfig"),
    variable("LISTEN_ADDRESS", "[::]:15012",
        "Address of the xDS and CA server; `[::]` is both IP families, or IPv4 where IPv6 is off").flag("listen"),
    variable("ADMIN_ADDRESS", "127.0.0.1:8080",
        "Address for the debug endpoints, which expose workloads and policies; also serves readiness and metrics")
        .flag("admin"),
    variable("MONITORING_ADDRESS", "[::]:15014", "Address for readiness and metrics").flag("monitoring"),
    variable("STATE_DIR", "",
        "Directory where the root certificates are published; without an API server it also stores the CA key; \
         required").flag("state"),
    variable("CACERTS_DIR", "",
        "Directory of a plugged-in CA: ca-cert.pem, ca-key.pem, root-cert.pem, cert-chain.pem; by default, with an \
         API server, the Secret cacerts, else istio-ca-secret").flag("cacerts"),
    variable("EXTERNAL_CA_ADDRESS", "",
        "Address of an external CA such as istio-csr; the control plane then signs nothing").flag("external-ca"),
    variable("SERVING_CERT_DIR", "/var/run/secrets/istiod/tls",
        "With an external CA, the directory of the control plane's certificate: tls.crt, tls.key, root-cert.pem").flag("serving-cert-dir"),
    variable("SPIRE_SOCKET", "",
        "Path of the SPIRE agent's Workload API, here and in deployed proxies; the control plane then signs nothing").flag("spire-socket"),
    variable("SPIRE_CSI_DRIVER", "csi.spiffe.io",
        "CSI driver that provides that socket's directory to deployed proxies").flag("spire-csi-driver"),
    variable("JWKS_PATH", "",
        "JWKS file for verifying service account tokens; by default the TokenReview API verifies them").flag("jwks"),
    variable("TOKEN_ISSUER", "", "Required issuer of the tokens that are verified with the JWKS file").flag("issuer"),
    variable("TOKEN_AUDIENCES", "istio-ca", "Accepted token audiences, separated by commas").flag("audience"),
    variable("TRUST_DOMAIN", TrustDomain::DEFAULT,
        "SPIFFE trust domain; if set, overrides the mesh configuration's trustDomain").flag("trust-domain"),
    variable("ISTIO_MULTIROOT_MESH", "false",
        "Whether proxies also trust the caCertificates of the mesh configuration")
        .flag("multi-root").syntax(Syntax::BOOLEAN),
    variable("CLUSTER_DOMAIN", "cluster.local", "DNS domain of the cluster").flag("domain"),
    variable("CLUSTER_ID", "Kubernetes", "Cluster ID").flag("cluster-id"),
    variable("AMBIENT_ENABLE_MULTI_NETWORK", "false",
        "Whether to read the clusters that remote Secrets name, and to deploy east-west gateways")
        .flag("multi-network").syntax(Syntax::BOOLEAN),
    variable("SINGLE_WAYPOINT", "auto",
        "Whether a request to another cluster passes one waypoint. With `false`, across networks it passes that of each \
         cluster. `auto` means `true`, unless the installation was upgraded from a release without this setting")
        .flag("single-waypoint").syntax(Syntax::OneOf(&["auto", "true", "false"])),
    variable("REMOTE_TRUST_DOMAINS", "",
        "The linked clusters that have another trust domain, as CLUSTER=DOMAIN, separated by commas. Deployed proxies get the \
         same variable; set it on ztunnel too")
        .flag("remote-trust-domains"),
    variable("PILOT_REMOTE_CLUSTER_TIMEOUT", "30s",
        "How long startup waits for remote clusters; one that is slower is added once it has synced")
        .flag("remote-cluster-timeout"),
    variable("NETWORK", "",
        "The network that ztunnels are installed with. The cluster's network is the root namespace's label \
         topology.istio.io/network; a difference is reported").flag("network"),
    variable("POD_NAME", "istiod-lite", "Name of this replica, unique among the replicas").flag("pod-name"),
    variable("ROOT_NAMESPACE", "istio-system",
        "Namespace of the control plane, its CA and the mesh configuration. Its policies apply mesh-wide, unless \
         the mesh configuration sets another rootNamespace").flag("root-namespace"),
    variable("REVISION", "default",
        "Values of the label istio.io/rev that select this control plane: its revision, then its tags, separated by \
         commas. A Gateway without the label, on itself or its namespace, belongs to `default`; any other \
         unlabelled object to every revision").flag("revision"),
    variable("PILOT_ENABLE_IP_AUTOALLOCATE", "true",
        "Whether to allocate addresses for ServiceEntry hosts that have none")
        .flag("auto-allocate").syntax(Syntax::BOOLEAN),
    variable("PILOT_IP_AUTOALLOCATE_IPV4_PREFIX", "240.240.0.0/16",
        "IPv4 range for allocated addresses").flag("auto-allocate-v4"),
    variable("PILOT_IP_AUTOALLOCATE_IPV6_PREFIX", "2001:2::/48",
        "IPv6 range for allocated addresses").flag("auto-allocate-v6"),
    variable("AMBIENT_ENABLE_DRY_RUN_AUTHORIZATION_POLICY", "true",
        "Whether to send dry-run policies to ztunnels; Istio's ztunnel before 1.29 would enforce them")
        .flag("dry-run-at-ztunnels").syntax(Syntax::BOOLEAN),
    variable("CA_TRUSTED_NODE_ACCOUNTS", "",
        "Service accounts that may request certificates for the pods on their node, as namespace/name, separated by \
         commas; by default ztunnel in the root namespace, and with a revision also `ztunnel-<revision>`")
        .flag("node-accounts"),
    variable("SERVING_NAMES", "",
        "DNS names and addresses of the server's certificate, separated by commas; by default `istiod.<root \
         namespace>.svc`, and with a revision also `istiod-<revision>.<root namespace>.svc`").flag("name"),
    variable("DEFAULT_WORKLOAD_CERT_TTL", "24h",
        "Certificate lifetime if the client requests none").flag("default-cert-ttl"),
    variable("MAX_WORKLOAD_CERT_TTL", "2160h",
        "Maximum certificate lifetime that a client may request").flag("max-cert-ttl"),
    variable("CA_ROOT_SETTLE_TIME", "10s",
        "During a root rotation, how long after a push of new roots a proxy is assumed to have them")
        .flag("root-settle-time"),
    variable("PILOT_ENABLE_CA_CRL", "true",
        "Whether to enforce the revocation lists in the CA's ca-crl.pem, and to distribute them as the ConfigMap \
         istio-ca-crl").flag("ca-crl").syntax(Syntax::BOOLEAN),
    variable("XDS_MAX_CLIENT_BYTES", "67108864",
        "Memory that the xDS streams of one pod or machine can make a replica hold").flag("xds-max-client-bytes"),
    variable("XDS_MAX_NAMESPACE_BYTES", "134217728",
        "Memory that the xDS clients of one namespace can make a replica hold; the ztunnels of nodes do not count")
        .flag("xds-max-namespace-bytes"),
    variable("STORED_INPUT_MAX_AGE", "72h",
        "How old the stored copy of a JWKS, CA certificate, module digest or remote cluster may be for a starting \
         replica to use it").flag("stored-input-max-age"),
    variable("WASM_MAX_NAMESPACE_MODULE_BYTES", "67108864",
        "Size of the Wasm modules that a replica fetches and holds for one namespace")
        .flag("wasm-max-namespace-module-bytes"),
    variable("WASM_FETCH_TIMEOUT", "60s",
        "Time to fetch one Wasm module; a failed fetch is repeated after 1 s to 1 min").flag("wasm-fetch-timeout"),
    variable("WASM_INSECURE_REGISTRIES", "",
        "Hosts of Wasm modules that need no valid certificate, separated by commas; * stands for all")
        .flag("wasm-insecure-registries"),
    variable("JWKS_EXTRA_ROOTS", "/cacerts/extra.pem",
        "File of CA certificates to trust, besides the system roots, when fetching JWKS and Wasm modules; it need not exist")
        .flag("jwks-roots"),
    proxy::HTTP_PROXY,
    proxy::HTTPS_PROXY,
    proxy::NO_PROXY,
    variable("ENABLE_INGRESS", "true",
        "Whether to deploy and configure ingress gateways, and to read the Secrets that their listeners reference")
        .flag("ingress").syntax(Syntax::BOOLEAN),
    variable("ENABLE_KUBERNETES_INGRESS", "auto",
        "Whether gateways serve Kubernetes' Ingresses. With `auto`, they do once Istio's istiod is not live, unless the \
         installation was upgraded from a release without this setting")
        .flag("kubernetes-ingress").syntax(Syntax::OneOf(&["auto", "true", "false"])),
    variable("K8S_INGRESS_NS", "",
        "The namespace of the gateway that serves Ingresses, and of its Service; by default the root namespace")
        .flag("ingress-namespace"),
    variable("ACME_SOLVER_NAMESPACES", "",
        "Namespaces besides the root namespace whose Ingresses may serve /.well-known/acme-challenge/ for the hosts of \
         other namespaces; `*` for all")
        .flag("acme-solver-namespaces"),
    variable("PILOT_ENABLE_STRICT_GATEWAY_MERGING", "true",
        "Whether a gateway that the control plane deploys ignores the Istio Gateways of other namespaces")
        .flag("strict-gateway-merging").syntax(Syntax::BOOLEAN),
    variable("PILOT_SCOPE_GATEWAY_TO_NAMESPACE", "false",
        "Whether every gateway ignores the Istio Gateways of other namespaces")
        .flag("scope-gateway-to-namespace").syntax(Syntax::BOOLEAN),
    variable("NETWORK_GATEWAY_NAMESPACES", "",
        "Namespaces besides the root namespace whose Gateways of class istio-remote and istio-east-west count; `*` for all")
        .flag("network-gateway-namespaces"),
    variable("PRIVILEGED_GATEWAY_NAMESPACES", "",
        "Namespaces besides the root namespace whose Gateways may ask for privileged pods, host access, another service \
         account or external IPs; `*` for all")
        .flag("privileged-gateway-namespaces"),
    variable("NAMESPACE_BUDGET_MIB", "32", "MiB of proxy configuration that the objects of one namespace may expand to")
        .flag("namespace-budget-mib"),
    variable("TOTAL_BUDGET_MIB", "1024", "The same for all namespaces together; beyond it, the largest get less")
        .flag("total-budget-mib"),
    variable("WAYPOINT_IMAGE", "",
        "Container image of deployed waypoints and ingress gateways; by default registry.invalid/culvert/waypoint of this version")
        .flag("waypoint-image"),
    variable("WAYPOINT_IMAGE_PULL_POLICY", "",
        "Pull policy of that image; by default Kubernetes chooses")
        .flag("waypoint-image-pull-policy").syntax(Syntax::OneOf(&["Always", "IfNotPresent", "Never"])),
    variable("WAYPOINT_IMAGE_PULL_SECRETS", "",
        "Secrets to pull that image with, in each Gateway's namespace, separated by commas")
        .flag("waypoint-image-pull-secrets"),
    variable("COMPLIANCE_POLICY", "", "With `pqc`, the xDS, CA and webhook ports accept only X25519MLKEM768. With `fips-140-3`, which needs a FIPS build, only P-256 and P-384. Deployed proxies get the same variable")
        .flag("compliance-policy"),
    variable("PLATFORM", "",
        "The cluster's platform; on `openshift` waypoints get no fixed user and group ID").flag("platform"),
    variable("ISTIOD_TAKEOVER_DELAY", "60s",
        "How long the leader locks of Istio's istiod must go unrenewed before this control plane takes over")
        .flag("istiod-takeover-delay"),
    variable("WATCH_SECRETS", "false", "Whether the Secrets that Gateways and plugins refer to are watched instead of polled; needs the right to watch Secrets")
        .flag("watch-secrets").syntax(Syntax::BOOLEAN),
    variable("KUBERNETES_POLL_INTERVAL", "5s",
        "How often to poll the objects that are not watched: the CA's Secret and the other replicas' certificate \
         records; at most 20s. Referenced Secrets and CA ConfigMaps are polled after a second, and at least every 30s")
        .flag("poll-interval"),
    variable("LEASE_DURATION", "15s",
        "How long other replicas wait for the leader to renew its Lease before they take over; a leader that stops \
         releases it").flag("lease-duration"),
    variable("LEASE_RENEW_DEADLINE", "10s",
        "How long the leader keeps writing without a renewal; less than the Lease's duration")
        .flag("lease-renew-deadline"),
    variable("LEASE_RETRY_PERIOD", "2s",
        "Interval between attempts to acquire or renew the Lease; less than the renew deadline")
        .flag("lease-retry-period"),
    variable("TRAFFIC_EXCLUSION_NAMESPACES", "", "Namespaces whose pods may exempt ports and addresses from capture and policy, separated by commas; set it on the node agent too")
        .flag("traffic-exclusion-namespaces").syntax(Syntax::List),
    variable("EGRESS_MODE", "allow", "What ztunnel does with a connection that leaves the cluster, unless a ServiceEntry lists its destination; set it on the node agent too")
        .flag("egress-mode").syntax(Syntax::OneOf(&["allow", "audit", "deny"])),
    variable("EGRESS_SERVICE_ENTRY_NAMESPACES", "", "Namespaces whose ServiceEntries allow egress for all pods and may redirect it, besides the root namespace, separated by commas")
        .flag("egress-service-entry-namespaces").syntax(Syntax::List),
    variable("ENFORCE_NETWORK_POLICY", "false", "Whether ztunnels and waypoints enforce Kubernetes NetworkPolicies on the ports and peers inside tunnels")
        .flag("enforce-network-policy").syntax(Syntax::BOOLEAN),
    variable("ENFORCE_CILIUM_NETWORK_POLICY", "false", "Whether they enforce CiliumNetworkPolicies too, beside an IPAM agent that does; it implies ENFORCE_NETWORK_POLICY and CIDR_GROUPS_ENABLED")
        .flag("enforce-cilium-network-policy").syntax(Syntax::BOOLEAN),
    variable("CIDR_GROUPS_ENABLED", "false", "Whether to read CiliumCIDRGroups, to which AuthorizationPolicies can refer")
        .flag("cidr-groups").syntax(Syntax::BOOLEAN),
    variable("LINKERD_ENABLED", "false",
        "Whether to read Linkerd's resources and annotations, sign with its issuer and serve its sidecars")
        .flag("linkerd").syntax(Syntax::BOOLEAN),
    variable("LINKERD_NAMESPACE", "linkerd", "The namespace that Linkerd was installed in").flag("linkerd-namespace"),
    variable("LINKERD_TRUST_DOMAIN", "cluster.local", "Linkerd's identity trust domain; \
         unless this is set, the value in `linkerd-config` applies").flag("linkerd-trust-domain"),
    variable("LINKERD_DEFAULT_INBOUND_POLICY", "all-unauthenticated",
        "Linkerd's policy for ports without a Server: `all-unauthenticated`, `all-authenticated`, \
         `cluster-unauthenticated`, `cluster-authenticated`, `deny` or `audit`; \
         unless this is set, the value in `linkerd-config` applies").flag("linkerd-default-inbound-policy"),
    variable("LINKERD_CLUSTER_NETWORKS", linkerd_policy::Settings::CLUSTER_NETWORKS,
        "The networks of the cluster's pods and Services, separated by commas; \
         unless this is set, the value in `linkerd-config` applies").flag("linkerd-cluster-networks"),
    variable("LINKERD_OPAQUE_PORTS", linkerd_policy::Settings::OPAQUE_PORTS,
        "The ports and port ranges that are opaque without an annotation, separated by commas; \
         unless this is set, the value in `linkerd-config` applies")
        .flag("linkerd-opaque-ports"),
    variable("LINKERD_PRESERVE_REQUESTS", "auto",
        "Whether waypoints keep a sidecar's `Host` and identity, merge routes and ignore port names, as Linkerd does. \
         `auto` means `true`, unless the installation was upgraded from a release without this setting")
        .flag("linkerd-preserve-requests").syntax(Syntax::OneOf(&["auto", "true", "false"])),
    variable("LINKERD_INJECT_ENROLS", "false",
        "Whether `linkerd.io/inject` enrols a pod in the ambient mesh instead of adding a sidecar; set it on the node \
         agent too").flag("linkerd-inject-enrols").syntax(Syntax::BOOLEAN),
    variable("LINKERD_IDENTITY_ADDRESS", "",
        "Address of Linkerd's Identity API; by default port 8080 of the pod's IP, or `[::]:8080` if that is not set")
        .flag("linkerd-identity"),
    variable("LINKERD_DESTINATION_ADDRESS", "[::]:8086", "Address of Linkerd's Destination API")
        .flag("linkerd-destination"),
    variable("LINKERD_POLICY_ADDRESS", "[::]:8090", "Address of Linkerd's Policy APIs").flag("linkerd-policy"),
    variable("POD_IP", "",
        "IP address of this replica. With it, Linkerd's Identity API and the debug endpoints can both use port 8080")
        .flag("pod-ip"),
    variable("LINKERD_INJECTOR_ADDRESS", "[::]:8443", "Address of the admission webhook that adds Linkerd's sidecar")
        .flag("linkerd-injector"),
    variable("RUST_LOG", "info", "Log filter: level or target=level, separated by commas"),
    variable("LOG_FORMAT", "plain", "Log format").syntax(Syntax::OneOf(&["plain", "json"])),
];

// SPDX-License-Identifier: Apache-2.0
//! Command-line flags. Each help text ends with the flag's environment variable and default.

use clap::Parser;

/// The raw flags, before validation.
#[derive(Debug, Clone, Default, Parser)]
#[command(name = "istiod-lite", version = build_info::version!(), about = "The control plane of the mesh", long_about = None)]
pub struct Arguments {
    /// Source of the cluster's objects: `kubernetes` for the API server, or `dir:PATH` for a directory of manifests
    /// [SOURCE; kubernetes]
    #[arg(long)]
    pub(super) source: Option<String>,
    /// Path of a kubeconfig file; without one, the in-cluster configuration is used [KUBECONFIG]
    #[arg(long)]
    pub(super) kubeconfig: Option<String>,
    /// Address of the xDS and CA server; `[::]` is both IP families, or IPv4 where IPv6 is off
    /// [LISTEN_ADDRESS; [::]:15012]
    #[arg(long)]
    pub(super) listen: Option<String>,
    /// Directory where the root certificates are published; without an API server it also stores the CA key [STATE_DIR]
    #[arg(long)]
    pub(super) state: Option<String>,
    /// Directory of a plugged-in CA: ca-cert.pem, ca-key.pem, root-cert.pem, cert-chain.pem [CACERTS_DIR; with an API
    /// server the Secret cacerts, else istio-ca-secret]
    #[arg(long)]
    pub(super) cacerts: Option<String>,
    /// JWKS file for verifying service account tokens [JWKS_PATH; use the TokenReview API]
    #[arg(long)]
    pub(super) jwks: Option<String>,
    /// Required issuer of the tokens that are verified with the JWKS file [TOKEN_ISSUER]
    #[arg(long)]
    pub(super) issuer: Option<String>,
    /// Accepted token audiences, separated by commas [TOKEN_AUDIENCES; istio-ca]
    #[arg(long)]
    pub(super) audience: Option<String>,
    /// SPIFFE trust domain; overrides the mesh configuration's trustDomain [TRUST_DOMAIN; cluster.local]
    #[arg(long)]
    pub(super) trust_domain: Option<String>,
    /// Whether proxies also trust the caCertificates of the mesh configuration [ISTIO_MULTIROOT_MESH; false]
    #[arg(long)]
    pub(super) multi_root: Option<String>,
    /// DNS domain of the cluster [CLUSTER_DOMAIN; cluster.local]
    #[arg(long)]
    pub(super) domain: Option<String>,
    /// Cluster ID [CLUSTER_ID; Kubernetes]
    #[arg(long)]
    pub(super) cluster_id: Option<String>,
    /// Name of this replica, unique among the replicas [POD_NAME; istiod-lite]
    #[arg(long)]
    pub(super) pod_name: Option<String>,
    /// Namespace of the control plane, its CA and the mesh configuration. Its policies apply mesh-wide, unless the mesh
    /// configuration sets another rootNamespace [ROOT_NAMESPACE; istio-system]
    #[arg(long)]
    pub(super) root_namespace: Option<String>,
    /// Whether to allocate addresses for ServiceEntry hosts that have none [PILOT_ENABLE_IP_AUTOALLOCATE; true]
    #[arg(long)]
    pub(super) auto_allocate: Option<String>,
    /// IPv4 range for allocated addresses [PILOT_IP_AUTOALLOCATE_IPV4_PREFIX; 240.240.0.0/16]
    #[arg(long)]
    pub(super) auto_allocate_v4: Option<String>,
    /// IPv6 range for allocated addresses [PILOT_IP_AUTOALLOCATE_IPV6_PREFIX; 2001:2::/48]
    #[arg(long)]
    pub(super) auto_allocate_v6: Option<String>,
    /// Whether to send dry-run policies to ztunnels; Istio's ztunnel before 1.29 would enforce them
    /// [AMBIENT_ENABLE_DRY_RUN_AUTHORIZATION_POLICY; true]
    #[arg(long)]
    pub(super) dry_run_at_ztunnels: Option<String>,
    /// Service accounts that may request certificates for the pods on their node, as namespace/name, separated by
    /// commas [CA_TRUSTED_NODE_ACCOUNTS; <root namespace>/ztunnel, and with a revision also ztunnel-<revision>]
    #[arg(long)]
    pub(super) node_accounts: Option<String>,
    /// DNS names and addresses of the server's certificate, separated by commas
    /// [SERVING_NAMES; istiod.<root namespace>.svc, and with a revision also istiod-<revision>.<root namespace>.svc]
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Address for the debug endpoints, which expose workloads and policies; also serves readiness and metrics
    /// [ADMIN_ADDRESS; 127.0.0.1:8080]
    #[arg(long)]
    pub(super) admin: Option<String>,
    /// Address for readiness and metrics [MONITORING_ADDRESS; [::]:15014]
    #[arg(long)]
    pub(super) monitoring: Option<String>,
    /// Values of the label istio.io/rev that select this control plane: its revision, then its tags, separated by
    /// commas. An unlabelled Gateway belongs to `default`, any other unlabelled object to every revision [REVISION;
    /// default]
    #[arg(long)]
    pub(super) revision: Option<String>,
    /// Certificate lifetime if the client requests none [DEFAULT_WORKLOAD_CERT_TTL; 24h]
    #[arg(long)]
    pub(super) default_cert_ttl: Option<String>,
    /// File of CA certificates to trust, besides the system roots, when fetching JWKS [JWKS_EXTRA_ROOTS;
    /// /cacerts/extra.pem, if it exists]
    #[arg(long)]
    pub(super) jwks_roots: Option<String>,
    /// Container image of deployed waypoints [WAYPOINT_IMAGE; culvert/waypoint of this version]
    #[arg(long)]
    pub(super) waypoint_image: Option<String>,
    /// Pull policy of that image: Always, IfNotPresent or Never [WAYPOINT_IMAGE_PULL_POLICY; Kubernetes' default]
    #[arg(long)]
    pub(super) waypoint_image_pull_policy: Option<String>,
    /// Secrets to pull that image with, in each Gateway's namespace, separated by commas [WAYPOINT_IMAGE_PULL_SECRETS]
    #[arg(long)]
    pub(super) waypoint_image_pull_secrets: Option<String>,
    /// The cluster's platform; on `openshift` waypoints get no fixed user and group ID [PLATFORM]
    #[arg(long)]
    pub(super) platform: Option<String>,
    /// How long the leader locks of Istio's istiod must go unrenewed before this control plane takes over
    /// [ISTIOD_TAKEOVER_DELAY; 60s]
    #[arg(long)]
    pub(super) istiod_takeover_delay: Option<String>,
    /// Maximum certificate lifetime that a client may request [MAX_WORKLOAD_CERT_TTL; 2160h]
    #[arg(long)]
    pub(super) max_cert_ttl: Option<String>,
    /// During a root rotation, how long after a push of new roots a proxy is assumed to have them [CA_ROOT_SETTLE_TIME;
    /// 10s]
    #[arg(long)]
    pub(super) root_settle_time: Option<String>,
    /// How often to poll the objects that are not watched: the CA's Secret, the CA ConfigMaps of BackendTLSPolicies,
    /// and the other replicas' certificate records; at most 20s [KUBERNETES_POLL_INTERVAL; 5s]
    #[arg(long)]
    pub(super) poll_interval: Option<String>,
    /// How long other replicas wait for the leader to renew its Lease before they take over [LEASE_DURATION; 15s]
    #[arg(long)]
    pub(super) lease_duration: Option<String>,
    /// How long the leader keeps writing without a renewal; less than the Lease's duration [LEASE_RENEW_DEADLINE; 10s]
    #[arg(long)]
    pub(super) lease_renew_deadline: Option<String>,
    /// Interval between attempts to acquire or renew the Lease; less than the renew deadline [LEASE_RETRY_PERIOD; 2s]
    #[arg(long)]
    pub(super) lease_retry_period: Option<String>,
}

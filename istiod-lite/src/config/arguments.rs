// SPDX-License-Identifier: Apache-2.0
//! The command line. Each flag names its environment variable and its default.

use clap::Parser;

/// What the user typed.
#[derive(Debug, Clone, Default, Parser)]
#[command(name = "istiod-lite", version = build_info::version!(), about = "The control plane of the mesh", long_about = None)]
pub struct Arguments {
    /// Where the cluster's objects come from: `kubernetes`, its API server, or `dir:PATH`, a directory of manifests
    /// [SOURCE; kubernetes]
    #[arg(long)]
    pub(super) source: Option<String>,
    /// File that says how to reach the API server; without one, as the pod's own service account [KUBECONFIG]
    #[arg(long)]
    pub(super) kubeconfig: Option<String>,
    /// Address of the xDS and CA server; `[::]` is both IP families, or IPv4 where IPv6 is off
    /// [LISTEN_ADDRESS; [::]:15012]
    #[arg(long)]
    pub(super) listen: Option<String>,
    /// Directory in which the roots are published, and without an API server the authority keeps its keys [STATE_DIR]
    #[arg(long)]
    pub(super) state: Option<String>,
    /// Directory of a plugged-in authority: ca-cert.pem, ca-key.pem, root-cert.pem, cert-chain.pem [CACERTS_DIR; with an
    /// API server the Secret cacerts, else istio-ca-secret]
    #[arg(long)]
    pub(super) cacerts: Option<String>,
    /// File of the keys that sign service-account tokens (JWKS) [JWKS_PATH; the API server reviews tokens]
    #[arg(long)]
    pub(super) jwks: Option<String>,
    /// Issuer of the tokens that these keys sign [TOKEN_ISSUER]
    #[arg(long)]
    pub(super) issuer: Option<String>,
    /// Audience that tokens must be for [TOKEN_AUDIENCES; istio-ca]
    #[arg(long)]
    pub(super) audience: Option<String>,
    /// Realm of the identities; overrides the mesh configuration's trustDomain [TRUST_DOMAIN; cluster.local]
    #[arg(long)]
    pub(super) trust_domain: Option<String>,
    /// Whether proxies also trust the caCertificates of the mesh configuration [ISTIO_MULTIROOT_MESH; false]
    #[arg(long)]
    pub(super) multi_root: Option<String>,
    /// Domain under which services are named [CLUSTER_DOMAIN; cluster.local]
    #[arg(long)]
    pub(super) domain: Option<String>,
    /// Id of the cluster [CLUSTER_ID; Kubernetes]
    #[arg(long)]
    pub(super) cluster_id: Option<String>,
    /// What this replica is called among others [POD_NAME; istiod-lite]
    #[arg(long)]
    pub(super) pod_name: Option<String>,
    /// Namespace of the control plane, its CA and the mesh configuration. Its policies hold for the whole mesh, unless the
    /// mesh configuration names another rootNamespace [ROOT_NAMESPACE; istio-system]
    #[arg(long)]
    pub(super) root_namespace: Option<String>,
    /// Whether hosts of ServiceEntries that have no address are given one [PILOT_ENABLE_IP_AUTOALLOCATE; true]
    #[arg(long)]
    pub(super) auto_allocate: Option<String>,
    /// Where their IPv4 addresses are taken from [PILOT_IP_AUTOALLOCATE_IPV4_PREFIX; 240.240.0.0/16]
    #[arg(long)]
    pub(super) auto_allocate_v4: Option<String>,
    /// Where their IPv6 addresses are taken from [PILOT_IP_AUTOALLOCATE_IPV6_PREFIX; 2001:2::/48]
    #[arg(long)]
    pub(super) auto_allocate_v6: Option<String>,
    /// Whether ztunnels are told of policies in dry run, which those of Istio before 1.29 would enforce
    /// [AMBIENT_ENABLE_DRY_RUN_AUTHORIZATION_POLICY; true]
    #[arg(long)]
    pub(super) dry_run_at_ztunnels: Option<String>,
    /// Service accounts that may ask for the identities of their node's pods, as
    /// namespace/name, separated by commas [CA_TRUSTED_NODE_ACCOUNTS; <root namespace>/ztunnel, and with a
    /// revision also ztunnel-<revision>]
    #[arg(long)]
    pub(super) node_accounts: Option<String>,
    /// DNS names and addresses of the server's certificate, separated by commas
    /// [SERVING_NAMES; istiod.<root namespace>.svc, and with a revision also istiod-<revision>.<root namespace>.svc]
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Address for debug pages, which tell who is where and may do what; also has what the next one has
    /// [ADMIN_ADDRESS; 127.0.0.1:8080]
    #[arg(long)]
    pub(super) admin: Option<String>,
    /// Address for readiness and metrics [MONITORING_ADDRESS; [::]:15014]
    #[arg(long)]
    pub(super) monitoring: Option<String>,
    /// Names by which Gateways and objects of Istio's kinds ask for this control plane (label istio.io/rev): its revision,
    /// then its tags, separated by commas. A Gateway that names none asks for `default`, another object for all
    /// [REVISION; default]
    #[arg(long)]
    pub(super) revision: Option<String>,
    /// Lifetime of a certificate whose client names none [DEFAULT_WORKLOAD_CERT_TTL; 24h]
    #[arg(long)]
    pub(super) default_cert_ttl: Option<String>,
    /// File of certificate authorities that are trusted besides the system's where the keys of token issuers are fetched
    /// [JWKS_EXTRA_ROOTS; /cacerts/extra.pem, if it is there]
    #[arg(long)]
    pub(super) jwks_roots: Option<String>,
    /// Image of the waypoints that Gateways ask for [WAYPOINT_IMAGE; culvert/waypoint of this version]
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
    /// How long Istio's istiod must not have renewed its leader locks before its work is taken over
    /// [ISTIOD_TAKEOVER_DELAY; 60s]
    #[arg(long)]
    pub(super) istiod_takeover_delay: Option<String>,
    /// Longest lifetime that a client may ask for [MAX_WORKLOAD_CERT_TTL; 2160h]
    #[arg(long)]
    pub(super) max_cert_ttl: Option<String>,
    /// During a root rotation, how long after it was sent new roots a proxy is assumed to have them
    /// [CA_ROOT_SETTLE_TIME; 10s]
    #[arg(long)]
    pub(super) root_settle_time: Option<String>,
    /// How often to read what is not watched: the CA's Secret, the CA ConfigMaps of BackendTLSPolicies, and the other
    /// replicas' certificate records; at most 20s [KUBERNETES_POLL_INTERVAL; 5s]
    #[arg(long)]
    pub(super) poll_interval: Option<String>,
    /// How long other replicas wait for the leader to renew its Lease before they take over [LEASE_DURATION; 15s]
    #[arg(long)]
    pub(super) lease_duration: Option<String>,
    /// How long the leader keeps writing without a renewal; less than the Lease's duration [LEASE_RENEW_DEADLINE; 10s]
    #[arg(long)]
    pub(super) lease_renew_deadline: Option<String>,
    /// Pause between attempts to acquire or renew the Lease; less than the renew deadline [LEASE_RETRY_PERIOD; 2s]
    #[arg(long)]
    pub(super) lease_retry_period: Option<String>,
}

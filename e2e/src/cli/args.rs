// SPDX-License-Identifier: Apache-2.0
//! Command-line arguments and help texts.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use super::objects::{ApplyArgs, DeleteArgs, LabelArgs};
use super::pods::{ExecArgs, LogsArgs};
use crate::control_plane::conformance;
use crate::isolation::launch::Launch;
use crate::lab::LabOptions;
use crate::lab::cluster_options::ClusterOptions;
use crate::lab::ipam::IpamOptions;
use crate::network::link::LinkConfig;
use crate::output::OutputFormat;
use crate::topology::{Layout, Node};
use crate::workloads::dns::client::Resolve;
use crate::workloads::linkerd::SidecarCommand;
use crate::workloads::traffic::client::ClientCommand;
use crate::workloads::traffic::server::Service;
use crate::workloads::{cert_probe, hostile, native};

/// A real two-node ambient mesh on this machine. Nodes and pods are network namespaces, and the binaries are those that
/// a cluster runs.
#[derive(Debug, Parser)]
#[command(name = "e2e", version = build_info::version!(), max_term_width = 110, after_help = AFTER_HELP)]
pub(super) struct Cli {
    /// Name of the lab; labs with different names are independent
    #[arg(long, global = true, default_value = "default", value_name = "NAME")]
    pub(super) lab: String,
    #[command(subcommand)]
    pub(super) command: CliCommand,
}

const AFTER_HELP: &str = "\
Getting started:
  e2e up                                               start the mesh, check it, keep running
  e2e status                                           (in another terminal) nodes, pods, policies, daemons
  e2e exec shop/client -- e2e traffic get web.shop:80      a request through a Service
  e2e capture node-b                                   show the node's packets
  e2e apply -f policy.yaml                             change the cluster
  e2e logs ztunnel-b                                   print the proxy's log
  e2e down

No root is needed: for an ordinary user, the lab runs in its own user namespace.";

#[derive(Debug, Subcommand)]
pub(super) enum CliCommand {
    /// Start the mesh, check it with real traffic, print the results, and keep running until Ctrl-C or `e2e down`
    #[command(
        after_help = "Examples:\n  e2e up\n  e2e up --once --output json | jq '.facts[] | select(.holds | not)'\n  e2e up --manifests ./my-cluster"
    )]
    Up(UpArgs),
    /// Run a command inside a pod, a node (node-a, node-b) or the control plane (istiod-lite)
    #[command(
        after_help = "Examples:\n  e2e exec shop/client -- e2e traffic get 10.96.0.10:80\n  e2e exec shop/client -- curl -s http://10.96.0.10/\n  e2e exec node-a -- e2e traffic get 127.0.0.1:15020 /metrics\n  e2e exec node-a -- e2e traffic get 127.0.0.1:15000 /config_dump\n\nInside the lab, `e2e` refers to this binary."
    )]
    Exec(ExecArgs),
    /// Validate objects and store them in the lab's cluster; kinds that the lab does not use are skipped with a note
    #[command(
        after_help = "Examples:\n  e2e apply -n shop -f app.yaml -f policies/\n  e2e apply - <<'END'\n  apiVersion: security.istio.io/v1\n  kind: AuthorizationPolicy\n  metadata: {name: nobody, namespace: shop}\n  spec: {}\n  END"
    )]
    Apply(ApplyArgs),
    /// Set and remove labels on objects in the lab's cluster
    #[command(
        after_help = "Examples:\n  e2e label namespace outside istio.io/dataplane-mode=ambient\n  e2e label -n shop svc/web istio.io/use-waypoint-"
    )]
    Label(LabelArgs),
    /// Remove objects from the lab's cluster
    #[command(
        after_help = "Examples:\n  e2e delete authorizationpolicy shop/nobody\n  e2e delete -n shop pod client\n  e2e delete -f app.yaml"
    )]
    Delete(DeleteArgs),
    /// Show nodes, daemons, workloads, pods, services, gateways, routes, policies and configuration problems
    Status {
        #[arg(short, long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
    /// Show a node's packets: TLS records on port 15008 for pods in the mesh, plaintext for others
    #[command(
        after_help = "Examples:\n  e2e capture node-b\n  e2e capture node-a --seconds 5 --flows\n\nTLS 1.3 encrypts peer certificates, so a capture cannot show them. To see one, connect to the peer:\n  e2e exec node-a -- e2e peer 10.77.2.10:15008 --help"
    )]
    Capture(CaptureArgs),
    /// Print the log of a daemon or pod: istiod-lite, ztunnel-a, istio-cni-node-a, shop/client, shop/deploy/NAME
    Logs(LogsArgs),
    /// Kill a daemon or pod to simulate a crash; it is restarted
    #[command(
        after_help = "Examples:\n  e2e kill ztunnel-b\n  e2e kill istiod-lite --stay-down; e2e start istiod-lite\n  e2e kill shop/web-b"
    )]
    Kill {
        name: String,
        /// Do not restart it until `e2e start`
        #[arg(long)]
        stay_down: bool,
    },
    /// Start a new process of a ztunnel, which takes over from the running one (hot restart)
    #[command(
        after_help = "Examples:\n  e2e upgrade ztunnel-a\n  e2e upgrade ztunnel-b --env RUST_LOG=debug\n  e2e exec node-a -- e2e traffic get 127.0.0.1:15000 /config_dump    (`predecessors`: connections that old processes are draining)"
    )]
    Upgrade {
        name: String,
        /// Extra environment variable for the new process
        #[arg(long, value_name = "NAME=VALUE")]
        env: Vec<String>,
    },
    /// Restart a daemon or pod after `e2e kill --stay-down`
    Start { name: String },
    /// Impair the link between the nodes until standard input closes; each input line replaces the settings
    #[command(
        after_help = "Settings: delay=20ms,jitter=5ms,loss=1%,reorder=2%,rate=50mbit,flow-rate=10mbit,mtu=1400,seed=7 (any of them)\nExample:\n  e2e link delay=20ms,loss=1%     (Ctrl-D restores the normal link)"
    )]
    Link { settings: LinkConfig },
    /// Cut two clusters off from each other: packets to the other's pods and load balancers are dropped silently
    Partition {
        /// Restore the routes
        #[arg(long)]
        heal: bool,
    },
    /// Simulate a power cycle of a node: all its pods and daemons restart
    Reboot { node: Node },
    /// Run kubectl against the lab; without an API server, only port-forward
    #[command(
        after_help = "Examples:\n  e2e kubectl port-forward -n shop web-a 8080\n  e2e kubectl get pods -A\n  e2e kubectl --context cluster-2 get gateways -A\n  e2e kubectl exec -it -n shop client -- sh"
    )]
    Kubectl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        arguments: Vec<String>,
    },
    /// Stop the lab
    Down,
    /// Send traffic to one of the lab's servers and report the result as JSON; run it in a pod
    #[command(subcommand)]
    Traffic(ClientCommand),
    /// Send one DNS query and report the full response as JSON; run it in a pod
    #[command(
        after_help = "Examples:\n  e2e exec shop/client -- e2e resolve web.shop\n  e2e exec shop/client -- e2e resolve _echo._tcp.lab.example SRV --edns 1232\n  e2e exec shop/client -- e2e resolve large.lab.example TXT --udp"
    )]
    Resolve(Resolve),
    /// Connect to a pod's HBONE port with a mesh certificate and report the certificate that it presents
    Peer(cert_probe::PeerArgs),
    /// Run a benchmark and check its limits (needs `dist` or `release` binaries: see docs/performance.md)
    Bench,
    /// Request a certificate from the control plane with a given token and report the response
    Certificate(cert_probe::CertificateArgs),
    /// Check that a CA, Culvert's or another, rejects the requests that it must; exit status 0 if it does
    Conformance(conformance::CaUnderTest),
    /// Print a shell completion script
    #[command(after_help = "Example:\n  source <(e2e completion bash)")]
    Completion { shell: clap_complete::Shell },

    #[command(hide = true)]
    EnterLab(LabOptions),
    #[command(hide = true)]
    RunLab(LabOptions),
    #[command(hide = true)]
    ListWorkloads,
    #[command(hide = true)]
    RunLink {
        state: PathBuf,
        settings: LinkConfig,
    },
    #[command(hide = true)]
    Launch(Launch),
    #[command(hide = true)]
    Serve { services: Vec<Service> },
    #[command(hide = true)]
    ServeDns {
        /// The lab's state directory
        state: PathBuf,
    },
    /// Terminate and originate HBONE tunnels without ztunnel; run it in a pod
    #[command(hide = true, subcommand)]
    Native(native::Native),
    /// Run a container of a Linkerd sidecar
    #[command(hide = true, subcommand)]
    LinkerdSidecar(SidecarCommand),
    /// Act as a malicious peer of an HBONE port and report the result as JSON; run it on a node
    #[command(hide = true, subcommand)]
    Hostile(hostile::HostileCommand),
}

#[derive(Debug, Args)]
pub(super) struct UpArgs {
    /// Run the checks, stop the lab, and exit with status 0 only if all passed
    #[arg(long)]
    pub(super) once: bool,
    /// Output format of the check results
    #[arg(short, long, value_enum, default_value = "table")]
    pub(super) output: OutputFormat,
    /// Also apply this file, or the manifests in this directory and its subdirectories
    #[arg(long, value_name = "DIR")]
    pub(super) manifests: Option<PathBuf>,
    /// Keep logs and manifests when the lab stops
    #[arg(long)]
    pub(super) keep: bool,
    /// Use the binaries in this directory and build nothing [default: E2E_BIN_DIR, else the directory of this binary]
    #[arg(long, value_name = "DIR")]
    pub(super) bin_dir: Option<PathBuf>,
    /// Build the waypoint with the Wasm engine, which takes some minutes; prebuilt binaries are used as they are
    #[arg(long)]
    pub(super) wasm: bool,
    /// Cluster layout; with two clusters, no checks run here (see `scripts/test -p e2e --test networks`)
    #[arg(
        long,
        value_enum,
        default_value = "one-cluster",
        conflicts_with_all = ["once", "ipam"]
    )]
    pub(super) layout: Layout,
    /// Keep the cluster's objects in a real API server, with Kubernetes' controllers (installed on first use, or from KUBEBUILDER_ASSETS)
    #[arg(long)]
    pub(super) api_server: bool,
    /// Enable Linkerd support, with a new trust anchor and issuer; sidecars run the proxy that LINKERD_PROXY names
    #[arg(long, conflicts_with_all = ["layout", "ipam", "ca"])]
    pub(super) linkerd: bool,
    #[command(flatten)]
    pub(super) ipam: IpamOptions,
    #[command(flatten)]
    pub(super) cluster: ClusterOptions,
    /// Start without running the checks
    #[arg(long, conflicts_with = "once")]
    pub(super) no_tour: bool,
    /// Impair the link between the nodes, such as `delay=20ms,loss=1%` (see `e2e link --help`)
    #[arg(long, value_name = "SETTINGS", conflicts_with = "ipam")]
    pub(super) link: Option<LinkConfig>,
}

#[derive(Debug, Args)]
pub(super) struct CaptureArgs {
    pub(super) node: Node,
    /// Stop after this many packets
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// Stop after this many seconds
    #[arg(long, value_name = "S")]
    pub(super) seconds: Option<u64>,
    /// Print one line per flow, at the end
    #[arg(long)]
    pub(super) flows: bool,
    /// Search the plaintext for this string
    #[arg(long)]
    pub(super) marker: Option<String>,
    #[arg(short, long, value_enum, default_value = "table")]
    pub(super) output: OutputFormat,
}

// SPDX-License-Identifier: Apache-2.0
//! What a person may type, and the help on it.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use super::objects::{Apply, Delete, Label};
use super::pods::{Exec, Logs};
use crate::bench::Bench;
use crate::bench::data_path::load::Load;
use crate::dns::client::Resolve;
use crate::lab::LabOptions;
use crate::launch::Launch;
use crate::link::Terms;
use crate::topology::{Layout, Node};
use crate::traffic::client::Conversation;
use crate::traffic::server::Service;
use crate::{conformance, gateway, hostile, native, peers};

/// A real two-node ambient mesh on this machine: every node and pod is a network namespace, every program the one that
/// a cluster runs.
#[derive(Debug, Parser)]
#[command(name = "e2e", version = build_info::version!(), max_term_width = 110, after_help = AFTER_HELP)]
pub(super) struct Cli {
    /// Which lab is meant; each name is a lab of its own
    #[arg(long, global = true, default_value = "default", value_name = "NAME")]
    pub(super) lab: String,
    #[command(subcommand)]
    pub(super) command: Verb,
}

const AFTER_HELP: &str = "\
A first walk:
  e2e up                                               start the mesh, prove what it does, stay up
  e2e status                                           (in another terminal) nodes, pods, policies, daemons
  e2e exec shop/client -- e2e traffic get web.shop:80      a request through a Service
  e2e capture node-b                                   what the wire carries meanwhile
  e2e apply -f policy.yaml                             change the cluster
  e2e logs ztunnel-b                                   what the proxy says about it
  e2e down

No root is needed: as an ordinary user the lab lives in a user namespace of its own.";

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Start the mesh, send real traffic, print what that proved, and stay up until Ctrl-C or `e2e down`
    #[command(
        after_help = "Examples:\n  e2e up\n  e2e up --once --output json | jq '.facts[] | select(.holds | not)'\n  e2e up --manifests ./my-cluster"
    )]
    Up(Up),
    /// Run a command inside a pod, a node (node-a, node-b) or the control plane (istiod-lite)
    #[command(
        after_help = "Examples:\n  e2e exec shop/client -- e2e traffic get 10.96.0.10:80\n  e2e exec shop/client -- curl -s http://10.96.0.10/\n  e2e exec node-a -- e2e traffic get 127.0.0.1:15020 /metrics\n  e2e exec node-a -- e2e traffic get 127.0.0.1:15000 /config_dump\n\n`e2e` inside the lab is this very program."
    )]
    Exec(Exec),
    /// Check objects and store them in the lab's cluster; kinds that the lab does not use are skipped with a note
    #[command(
        after_help = "Examples:\n  e2e apply -n shop -f app.yaml -f policies/\n  e2e apply - <<'END'\n  apiVersion: security.istio.io/v1\n  kind: AuthorizationPolicy\n  metadata: {name: nobody, namespace: shop}\n  spec: {}\n  END"
    )]
    Apply(Apply),
    /// Set and remove labels of objects of the lab's cluster
    #[command(
        after_help = "Examples:\n  e2e label namespace outside istio.io/dataplane-mode=ambient\n  e2e label -n shop svc/web istio.io/use-waypoint-"
    )]
    Label(Label),
    /// Remove objects from the lab's cluster
    #[command(
        after_help = "Examples:\n  e2e delete authorizationpolicy shop/nobody\n  e2e delete -n shop pod client\n  e2e delete -f app.yaml"
    )]
    Delete(Delete),
    /// Show nodes, daemons, workloads, pods, services, gateways, routes, policies and configuration problems
    Status {
        #[arg(short, long, value_enum, default_value = "table")]
        output: Output,
    },
    /// Show what the wire of a node carries: TLS records on 15008 for captured pods, plain text for others
    #[command(
        after_help = "Examples:\n  e2e capture node-b\n  e2e capture node-a --seconds 5 --flows\n\nPeer certificates are encrypted in TLS 1.3 and stand on no wire; see them by dialling:\n  e2e exec node-a -- e2e peer 10.77.2.10:15008 --help"
    )]
    Capture(CaptureArguments),
    /// Print the log of a daemon or pod: istiod-lite, ztunnel-a, istio-cni-node-a, shop/client, shop/deploy/NAME
    Logs(Logs),
    /// End a daemon or pod at once, as a crash would; it is started again
    #[command(
        after_help = "Examples:\n  e2e kill ztunnel-b\n  e2e kill istiod-lite --stay-down; e2e start istiod-lite\n  e2e kill shop/web-b"
    )]
    Kill {
        name: String,
        /// Leave it ended until `e2e start`
        #[arg(long)]
        stay_down: bool,
    },
    /// Start a new process of a daemon, which takes over from the one that runs
    #[command(
        after_help = "Examples:\n  e2e upgrade ztunnel-a\n  e2e upgrade ztunnel-b --env RUST_LOG=debug\n  e2e exec node-a -- e2e traffic get 127.0.0.1:15000 /config_dump    (`predecessors`: what old processes still carry)"
    )]
    Upgrade {
        name: String,
        /// Another variable for the new process
        #[arg(long, value_name = "NAME=VALUE")]
        env: Vec<String>,
    },
    /// Let what `e2e kill --stay-down` ended start again
    Start { name: String },
    /// Make the link between the nodes worse, for as long as the input is open; each line of it is new terms
    #[command(
        after_help = "Terms: delay=20ms,jitter=5ms,loss=1%,reorder=2%,rate=50mbit,mtu=1400,seed=7 (any of them)\nExample:\n  e2e link delay=20ms,loss=1%     (Ctrl-D gives the lab its own link back)"
    )]
    Link { terms: Terms },
    /// Take a node's power away and give it back: all its pods and daemons start anew
    Reboot { node: Node },
    /// Run kubectl against the lab; without an API server, only port-forward
    #[command(
        after_help = "Examples:\n  e2e kubectl port-forward -n shop web-a 8080\n  e2e kubectl get pods -A\n  e2e kubectl exec -it -n shop client -- sh"
    )]
    Kubectl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        arguments: Vec<String>,
    },
    /// End the lab
    Down,
    /// Hold a conversation with one of the lab's servers and report on it as JSON; to be run in a pod
    #[command(subcommand)]
    Traffic(Conversation),
    /// Ask a DNS server one question and report the whole answer as JSON; to be run in a pod
    #[command(
        after_help = "Examples:\n  e2e exec shop/client -- e2e resolve web.shop\n  e2e exec shop/client -- e2e resolve _echo._tcp.lab.example SRV --edns 1232\n  e2e exec shop/client -- e2e resolve large.lab.example TXT --udp"
    )]
    Resolve(Resolve),
    /// Dial a pod's tunnel port with a certificate of the mesh and report the certificate it shows
    Peer(peers::Peer),
    /// Measure, and say whether the bounds hold (programs of the `dist` or `release` profile: see e2e/bench/README.md)
    #[command(subcommand)]
    Bench(Bench),
    /// Ask the control plane for a certificate with somebody's token and report the answer
    Certificate(peers::Certificate),
    /// Try whether a certificate authority, ours or another, refuses what it has to; status 0 if it does
    Conformance(conformance::Authority),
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
    RunLink { state: PathBuf, terms: Terms },
    #[command(hide = true)]
    Launch(Launch),
    #[command(hide = true)]
    Serve { services: Vec<Service> },
    #[command(hide = true)]
    ServeDns {
        /// The lab's state directory
        state: PathBuf,
    },
    /// Serve what `bench-load` asks for, until the input ends; to be run in a pod
    #[command(hide = true)]
    BenchServe,
    /// Do one kind of work of the bench and report on it as JSON; to be run in a pod
    #[command(hide = true)]
    BenchLoad(Load),
    /// Let in what other networks send to services of this one; to be run in a pod
    #[command(hide = true)]
    Gateway(gateway::Gateway),
    /// Terminate and open tunnels without a proxy of the node; to be run in a pod
    #[command(hide = true, subcommand)]
    Native(native::Native),
    /// Do to a tunnel port what nobody should, and report what came of it as JSON; to be run in a node
    #[command(hide = true, subcommand)]
    Hostile(hostile::Hostile),
}

#[derive(Debug, Args)]
pub(super) struct Up {
    /// Run the proofs, end the lab, and exit with status 0 only if every one held
    #[arg(long)]
    pub(super) once: bool,
    /// How to print what was proved
    #[arg(short, long, value_enum, default_value = "table")]
    pub(super) output: Output,
    /// Apply this file, or the manifests in this folder and its subfolders, too
    #[arg(long, value_name = "DIR")]
    pub(super) manifests: Option<PathBuf>,
    /// Leave logs and manifests behind when the lab ends
    #[arg(long)]
    pub(super) keep: bool,
    /// Use the programs in this folder and build nothing [default: E2E_BIN_DIR, else the folder of this program]
    #[arg(long, value_name = "DIR")]
    pub(super) bin_dir: Option<PathBuf>,
    /// Which clusters there are; nothing is proved of two networks here, `cargo test -p e2e --test networks` does
    #[arg(
        long,
        value_enum,
        default_value = "one-cluster",
        conflicts_with = "once"
    )]
    pub(super) layout: Layout,
    /// Keep the cluster's objects in a real API server, with Kubernetes' controllers (installed on first use, or from KUBEBUILDER_ASSETS)
    #[arg(long)]
    pub(super) api_server: bool,
    /// Start without proving anything
    #[arg(long, conflicts_with = "once")]
    pub(super) no_tour: bool,
    /// Join the nodes by a worse link, as `delay=20ms,loss=1%` (see `e2e link --help`)
    #[arg(long, value_name = "TERMS")]
    pub(super) link: Option<Terms>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    Table,
    Json,
}

#[derive(Debug, Args)]
pub(super) struct CaptureArguments {
    pub(super) node: Node,
    /// End after so many packets
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// End after so many seconds
    #[arg(long, value_name = "S")]
    pub(super) seconds: Option<u64>,
    /// Print one line for each conversation, at the end
    #[arg(long)]
    pub(super) flows: bool,
    /// Look for this text in the clear
    #[arg(long)]
    pub(super) marker: Option<String>,
    #[arg(short, long, value_enum, default_value = "table")]
    pub(super) output: Output,
}

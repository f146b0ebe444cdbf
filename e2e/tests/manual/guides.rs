// SPDX-License-Identifier: Apache-2.0
//! Runs the pages of the manual as a reader would.
//!
//! | block | treatment |
//! |---|---|
//! | `sh` | run with `bash -eu`; only files and background processes carry over to the next block |
//! | `text` after `sh` | its real [`output`]; the `sh` block is repeated until it matches |
//! | the same, with one of [`DENIAL_WORDS`] | once it has matched and all proxies are in sync, every further attempt must match |
//! | `yaml` | parsed; complete manifests must also pass `ambient analyze` |
//! | `shell` | not run |

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{
    HANG_TIMEOUT, Lab, SharedLab, StartOptions, eventually, every_attempt, ztunnels_with,
};
use e2e::host::environment::Environment;
use e2e::lab::ipam::IpamOptions;
use e2e::logs;
use e2e::state::DiskMode;
use e2e::topology::{IpamMode, Layout};
use serde_json::{Value, json};

use crate::manual::page::{self, Block};
use crate::manual::terminal::{BLOCK_TIMEOUT, Terminal};
use crate::manual::{E2E, REPOSITORY, metrics, output, program};

/// These share a lab, in this order. Each cleans up in its last block.
const ONE_CLUSTER: [&str; 12] = [
    "troubleshooting.md",
    "guides/authorization.md",
    "guides/egress-and-dns.md",
    "guides/ingress.md",
    "guides/jwt-and-ext-authz.md",
    "guides/observing-traffic.md",
    "guides/rate-limiting.md",
    "guides/resilience.md",
    "guides/routing.md",
    "guides/telemetry.md",
    "guides/virtual-machines.md",
    "guides/wasm-plugins.md",
];
/// These need the features that the tour enables.
const OPT_IN: [&str; 2] = ["guides/network-policy.md", "guides/udp.md"];
/// These mostly wait, so they run beside [`ONE_CLUSTER`], in the lab of [`OPT_IN`]. They come first there, because
/// a restart of the control plane would delay the rotation of the root.
const SET_UP: [&str; 4] = [
    "guides/certificates.md",
    "quickstart.md",
    "guides/waypoints.md",
    "guides/default-deny.md",
];
/// Its command is [`USE_SAMPLE_PODS`].
const SAMPLE_PODS: &str = "guides/README.md";
const TWO_NETWORKS: &str = "guides/multi-network.md";
const LINKERD: &str = "guides/migrating-from-linkerd.md";
const IPAM: &str = "guides/ipam.md";
/// Guides that another suite runs, with its file.
const RUN_ELSEWHERE: [(&str, &str); 3] = [
    ("guides/integrations.md", "e2e/kubelet/ecosystem/tools"),
    ("guides/migrating-from-istio.md", "e2e/tests/istio/mod.rs"),
    ("guides/oauth2-proxy.md", "e2e/ingress/oauth2-proxy.sh"),
];

/// How the pages show a denied call. curl prints the status `000` if there was no response.
const DENIAL_WORDS: [&str; 6] = ["denied", "refused", "reset", "401", "403", "000"];
const PROXIES_ARE_IN_SYNC: &str =
    r#"ambient proxy-status -o json | jq -e 'length > 0 and all(.state == "Synced")'"#;

/// Replaces the lab's pods with those of a reader's cluster, on the nodes that the pages show.
const USE_SAMPLE_PODS: &str = r#"
kubectl delete -f deploy/samples/guides.yaml -l app
kubectl delete -n shop authorizationpolicy/web-refuses-stranger service/{web,web-headless,vault}
kubectl create -f deploy/samples/guides.yaml --dry-run=client --validate=false -o json |
  jq 'if .kind == "Pod" then .spec.nodeName = (if .metadata.name | IN("web-b", "vault", "ledger") then "node-b" else "node-a" end) else . end' |
  kubectl apply -f -
kubectl wait pods -A --all --for=condition=Ready --timeout=2m
"#;

/// A step that a page leaves to its reader, or a claim that it has no command for.
struct HostStep {
    page: &'static str,
    /// The step runs before the first block that contains this text.
    before: &'static str,
    script: &'static str,
}

const START_OUTSIDE_SERVERS: &str = r#"
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=external -keyout external.pem -out external.pem
for port in 443 8443; do
  for host in resolver external; do
    e2e --lab "$LAB" exec $host -- openssl s_server -quiet -www -accept $port -cert external.pem &
  done
done"#;

const HOST_STEPS: [HostStep; 7] = [
    HostStep {
        page: "guides/egress-and-dns.md",
        before: "host-api.lab.example",
        script: START_OUTSIDE_SERVERS,
    },
    HostStep {
        page: "guides/default-deny.md",
        before: "deploy/samples/store.yaml",
        script: START_OUTSIDE_SERVERS,
    },
    HostStep {
        page: "guides/virtual-machines.md",
        before: "healthz/ready",
        script: r#"e2e --lab "$LAB" exec external -- e2e serve http &"#,
    },
    HostStep {
        page: "guides/wasm-plugins.md",
        before: "$MODULE_URL",
        script: r#"module=$("$REPOSITORY/e2e/wasm/build"); echo "MODULE_URL=file://$module" >>environment"#,
    },
    HostStep {
        page: "guides/certificates.md",
        before: "rollout restart",
        script: r#"for node in a b; do e2e --lab "$LAB" upgrade ztunnel-$node; done"#,
    },
    HostStep {
        page: TWO_NETWORKS,
        before: "--context",
        script: r#"
rename() { jq --arg name "$1" 'walk(if . == "test" or . == "admin" then $name else . end)' "$2/admin.json" >"$1.json"; }
rename east "$EAST"
rename west "$WEST"
echo KUBECONFIG=east.json:west.json >>environment"#,
    },
    HostStep {
        page: IPAM,
        before: "kubectl delete",
        script: r#"
e2e --lab "$LAB" kill ipam-agent-b --stay-down
e2e --lab "$LAB" exec shop/client -- curl -sf vault.shop
e2e --lab "$LAB" start ipam-agent-b"#,
    },
];

#[test]
fn every_guide_is_run() -> Result<()> {
    for entry in fs::read_dir(page::path("guides"))? {
        let name = entry?.file_name().into_string().unwrap();
        let page = format!("guides/{name}");
        if let Some((_, suite)) = RUN_ELSEWHERE.iter().find(|(other, _)| *other == page) {
            let source = fs::read_to_string(Path::new(REPOSITORY).join(suite))?;
            ensure!(source.contains(&name), "{suite} does not read docs/{page}");
        } else {
            ensure!(
                ONE_CLUSTER.contains(&page.as_str())
                    || OPT_IN.contains(&page.as_str())
                    || SET_UP.contains(&page.as_str())
                    || [SAMPLE_PODS, TWO_NETWORKS, LINKERD, IPAM].contains(&page.as_str()),
                "no test runs docs/{page}; add it to {}",
                file!()
            );
        }
    }
    Ok(())
}

#[test]
fn the_commands_for_one_cluster_work() -> Result<()> {
    let shared = SharedLab::with_api_server("manual", E2E);
    Terminal::open(shared.lab())?.run(USE_SAMPLE_PODS)?;
    for page in ONE_CLUSTER {
        run_page(shared.lab(), page, metrics::check_scrapes)?;
    }
    Ok(())
}

#[test]
fn the_commands_for_opt_in_features_and_set_up_work() -> Result<()> {
    let shared = SharedLab::with_api_server("manual-opt-in", E2E);
    for page in SET_UP {
        run_page(shared.lab(), page, metrics::check_scrapes)?;
    }

    let terminal = Terminal::open(shared.lab())?;
    let ztunnels = ztunnels_with(&[("ENABLE_UDP", "true")]);
    fs::write(terminal.directory().join("ztunnels.yaml"), ztunnels)?;
    terminal.run("kubectl delete -f ztunnels.yaml; kubectl create -f ztunnels.yaml; kubectl wait -f ztunnels.yaml --for=condition=Ready --timeout=2m")?;
    shared.lab().enforce_network_policy()?;
    for page in OPT_IN {
        run_page(shared.lab(), page, metrics::check_scrapes)?;
    }
    Ok(())
}

#[test]
fn the_commands_for_two_networks_work() -> Result<()> {
    let shared = SharedLab::with_layout(Layout::TwoNetworks, "manual-2", E2E).on_api_servers();
    run_page(shared.lab(), TWO_NETWORKS, |_| Ok(()))
}

#[test]
fn the_commands_for_linkerd_work() -> Result<()> {
    let shared = SharedLab::with_api_server("manual-linkerd", E2E).with_linkerd();
    run_page(shared.lab(), LINKERD, |_| Ok(()))?;

    // Linkerd's guides to a rotation wait for this event.
    let terminal = Terminal::open(shared.lab())?;
    let events = || {
        terminal.run("kubectl get events -n linkerd --field-selector reason=IssuerUpdated -o name")
    };
    ensure!(events()?.trim().is_empty(), "the first issuer has an event");
    terminal.run(r#"kubectl patch -n linkerd secret linkerd-identity-issuer --patch "$(kubectl get -n linkerd secret next-issuer -o json | jq '{data}')""#)?;
    eventually("the new issuer has its event", HANG_TIMEOUT, || {
        ensure!(
            events()?.contains("event/linkerd-identity."),
            "there is none"
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow: `.ci/full ipam` runs it"]
fn the_commands_for_ipam_work() -> Result<()> {
    let start = StartOptions {
        name: format!("manual-ipam-{}", std::process::id()),
        executable: E2E.into(),
        bin_dir: program("ipam").with_file_name(""),
        manifests: None,
        layout: Layout::OneCluster,
        keep: false,
        disks: DiskMode::Shared,
        api_server: true,
    };
    let ipam = IpamOptions {
        mode: Some(IpamMode::MultiPool),
        ..IpamOptions::default()
    };
    let lab = Lab::start_with_ipam(&Environment::from_process(), &start, &ipam)?;
    run_page(&lab, IPAM, |_| Ok(()))
}

/// Runs the `sh` blocks of a page. Calls `inspect` before the last one, while the page's waypoint still runs.
fn run_page(lab: &Lab, page: &str, inspect: fn(&Lab) -> Result<()>) -> Result<()> {
    let terminal = Terminal::open(lab)?;
    let mut host_step = HOST_STEPS.iter().find(|step| step.page == page);
    let blocks = page::blocks(page)?;
    let is_script = |block: &Block| block.language == "sh";
    let last = blocks.iter().rposition(is_script);
    let last = last.with_context(|| format!("docs/{page} has no sh block"))?;
    for (index, block) in blocks.iter().enumerate() {
        if let Some(step) = host_step.take_if(|step| block.text.contains(step.before)) {
            terminal.run_on_host(step.script).context(step.script)?;
        }
        if !is_script(block) {
            continue;
        }
        if index == last {
            inspect(lab)?;
        }

        let result = match blocks.get(index + 1).filter(|next| next.language == "text") {
            None => terminal.run(&block.text).map(drop),
            Some(shown) => run_until_output(&terminal, block, shown),
        };
        if result.is_err() {
            // A page writes the logs of the programs that it starts itself, such as a machine's ztunnel.
            eprint!(
                "{}{}",
                logs::excerpts(&lab.state().logs()),
                logs::excerpts(terminal.directory())
            );
        }
        result.with_context(|| format!("{}:\n{}", block.location, block.text))?;
    }
    ensure!(host_step.is_none(), "docs/{page} has no block for its step");
    Ok(())
}

fn run_until_output(terminal: &Terminal<'_>, script: &Block, shown: &Block) -> Result<()> {
    let varies: Vec<&str> = shown.varies.split_terminator(',').collect();
    let attempt = || {
        let actual = terminal.run_with_timeout(&script.text, HANG_TIMEOUT)?;
        ensure!(
            output::matches(&shown.text, &actual, &varies)?,
            "got:\n{actual}"
        );
        Ok(())
    };

    let mut retries = 0;
    eventually(&shown.text, BLOCK_TIMEOUT, || {
        attempt().inspect_err(|_| retries += 1)
    })?;
    println!("ok: {} (retries: {retries})", script.location);

    // The first match shows that the control plane has the policy, but it may be luck that the call met a proxy with it.
    if shows_denial(&shown.text) {
        eventually("all proxies are in sync", HANG_TIMEOUT, || {
            terminal.run(PROXIES_ARE_IN_SYNC)
        })?;
        every_attempt(attempt).context("the denial does not hold")?;
    }
    Ok(())
}

fn shows_denial(output: &str) -> bool {
    output
        .split_whitespace()
        .any(|word| DENIAL_WORDS.contains(&word))
}

#[test]
fn the_manifests_have_no_findings() -> Result<()> {
    let elsewhere = RUN_ELSEWHERE.map(|(page, _)| page);
    for page in [
        &ONE_CLUSTER[..],
        &SET_UP,
        &[TWO_NETWORKS, LINKERD, IPAM],
        &elsewhere,
    ]
    .concat()
    {
        let mut manifests = Vec::new();
        for block in page::blocks(page)?.iter().filter(|b| b.language == "yaml") {
            manifests.extend(manifest(&block.text).context(block.location.clone())?);
        }
        if manifests.is_empty() {
            continue;
        }
        manifests.push(include_str!("context.yaml").to_owned());
        let directory = tempfile::tempdir()?;
        fs::write(
            directory.path().join("page.yaml"),
            manifests.join("\n---\n"),
        )?;
        let output = Command::new(program("ambient"))
            .args(["analyze", "-n", "shop"])
            .arg(directory.path())
            .output()?;
        ensure!(output.status.success(), "docs/{page}: {output:?}");
    }
    Ok(())
}

/// The manifest that a `yaml` block stands for. A fragment of one is only parsed.
fn manifest(yaml: &str) -> Result<Option<String>> {
    if yaml.starts_with("# In MeshConfig") {
        let metadata = json!({"name": "istio", "namespace": "istio-system"});
        let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"mesh": yaml}});
        return Ok(Some(config_map.to_string()));
    }
    let documents: Vec<Value> = serde_saphyr::from_multiple(yaml)?;
    let has_type = |document: &Value| {
        document
            .get("kind")
            .or(document.get("apiVersion"))
            .is_some()
    };
    Ok(documents.iter().any(has_type).then(|| yaml.to_owned()))
}

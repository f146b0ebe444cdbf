// SPDX-License-Identifier: Apache-2.0
//! Runs the pages of the manual as a reader would.
//!
//! | block | treatment |
//! |---|---|
//! | `sh` | run with `bash -eu`; only files carry over to the next block |
//! | `text` after `sh` | the expected output, where `...` is any text; the `sh` block is repeated until it matches |
//! | `yaml` | parsed; complete manifests must also pass `ambient analyze` |
//! | `shell` | not run |

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, StartOptions, eventually, ztunnels_with};
use e2e::host::environment::Environment;
use e2e::lab::ipam::IpamOptions;
use e2e::logs;
use e2e::state::DiskMode;
use e2e::topology::{IpamMode, Layout};
use serde_json::{Value, json};

use crate::manual::page::{self, Block};
use crate::manual::{E2E, REPOSITORY, metrics, program};

/// These share a lab, in this order. Each cleans up in its last block, except that the last page leaves its CA.
const ONE_CLUSTER: [&str; 14] = [
    "troubleshooting.md",
    "quickstart.md",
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
    "guides/certificates.md",
];
/// These need the features that the tour enables.
const OPT_IN: [&str; 2] = ["guides/network-policy.md", "guides/udp.md"];
const TWO_NETWORKS: &str = "guides/multi-network.md";
const LINKERD: &str = "guides/migrating-from-linkerd.md";
const IPAM: &str = "guides/ipam.md";
/// Guides that another suite runs, with its file.
const RUN_ELSEWHERE: [(&str, &str); 2] = [
    ("guides/migrating-from-istio.md", "e2e/tests/istio/mod.rs"),
    ("guides/oauth2-proxy.md", "e2e/ingress/oauth2-proxy.sh"),
];

/// Only guards against a hang. An unoptimized waypoint needs minutes to compile a Go module while other suites run.
const BLOCK_TIMEOUT: Duration = HANG_TIMEOUT.saturating_mul(4);

/// The exit status of `timeout` when it has ended its command.
const TIMED_OUT: i32 = 124;

/// Makes `e2e` and `ambient --lab` address the test's lab. With an alias, `$!` is the ID of the `e2e` process.
const PRELUDE: &str = r#"shopt -s expand_aliases
alias e2e='"$E2E" --lab "$LAB"'
PATH=${AMBIENT%/*}:$PATH
ambient() { "$AMBIENT" "${@/#--lab/--lab=$LAB}"; }
"#;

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
                    || [TWO_NETWORKS, LINKERD, IPAM].contains(&page.as_str()),
                "no test runs docs/{page}; add it to {}",
                file!()
            );
        }
    }
    Ok(())
}

#[test]
fn the_commands_for_one_cluster_work() -> Result<()> {
    static LAB: SharedLab = SharedLab::new("manual", E2E);
    for page in ONE_CLUSTER {
        run_page(LAB.lab(), page, metrics::check_scrapes)?;
    }
    Ok(())
}

#[test]
fn the_commands_for_opt_in_features_work() -> Result<()> {
    static LAB: SharedLab = SharedLab::with_manifest("manual-opt-in", E2E, || {
        ztunnels_with(&[("ENABLE_UDP", "true")])
    });
    LAB.lab().enforce_network_policy()?;
    for page in OPT_IN {
        run_page(LAB.lab(), page, metrics::check_scrapes)?;
    }
    Ok(())
}

#[test]
fn the_commands_for_two_networks_work() -> Result<()> {
    static LAB: SharedLab = SharedLab::with_layout(Layout::TwoNetworks, "manual-2", E2E);
    run_page(LAB.lab(), TWO_NETWORKS, |_| Ok(()))
}

#[test]
fn the_commands_for_linkerd_work() -> Result<()> {
    static LAB: SharedLab = SharedLab::new("manual-linkerd", E2E).with_linkerd();
    run_page(LAB.lab(), LINKERD, |_| Ok(()))
}

#[test]
#[ignore = "starts an API server: `.ci/full ipam` runs it"]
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
    let empty = tempfile::tempdir()?;
    let directory = match page {
        "quickstart.md" | "guides/wasm-plugins.md" => Path::new(REPOSITORY),
        _ => empty.path(),
    };
    let blocks = page::blocks(page)?;
    let is_script = |block: &Block| block.language == "sh";
    let last = blocks.iter().rposition(is_script);
    let last = last.with_context(|| format!("docs/{page} has no sh block"))?;
    for (index, block) in blocks.iter().enumerate().filter(|(_, b)| is_script(b)) {
        if index == last {
            inspect(lab)?;
        }
        let run = || run_script(lab, directory, &block.text);
        let result = match blocks.get(index + 1).filter(|next| next.language == "text") {
            None => run().map(drop),
            Some(expected) => eventually(&expected.text, BLOCK_TIMEOUT, || {
                let output = run()?;
                ensure!(matches(&expected.text, &output), "got:\n{output}");
                Ok(())
            }),
        };
        if result.is_err() {
            // A page writes the logs of the programs that it starts itself, such as a machine's ztunnel.
            eprint!(
                "{}{}",
                logs::excerpts(&lab.state().logs()),
                logs::excerpts(directory)
            );
        }
        result.with_context(|| format!("{}:\n{}", block.location, block.text))?;
    }
    Ok(())
}

/// Returns the standard output of a script that must succeed.
fn run_script(lab: &Lab, directory: &Path, script: &str) -> Result<String> {
    let output = Command::new("timeout")
        .arg(HANG_TIMEOUT.as_secs().to_string())
        .args(["bash", "-euc", &[PRELUDE, script].concat()])
        .current_dir(directory)
        .envs([("E2E", E2E), ("LAB", lab.name())])
        .env("AMBIENT", program("ambient"))
        .output()?;
    ensure!(
        output.status.code() != Some(TIMED_OUT),
        "a command hung; those before it printed {output:?}"
    );
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8_lossy(&output.stdout).replace('\r', ""))
}

/// Whether all of `output` matches `pattern`, in which `...` is any text.
fn matches(pattern: &str, output: &str) -> bool {
    let parts: Vec<&str> = pattern.trim().split("...").collect();
    let [prefix, middle @ .., suffix] = &parts[..] else {
        return output.trim() == pattern.trim();
    };
    let rest = output.trim().strip_prefix(prefix);
    rest.and_then(|rest| rest.strip_suffix(suffix))
        .and_then(|rest| {
            middle
                .iter()
                .try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))
        })
        .is_some()
}

#[test]
fn only_an_ellipsis_matches_other_text() {
    for (pattern, output, expected) in [
        ("200\n", " 200", true),
        ("200", "200\n403", false),
        ("a...b...c", "a\n1b2c", true),
        ("a...", "ba", false),
        ("...a", "ab", false),
        ("...a...b...", "ba", false),
        ("a...a", "a", false),
    ] {
        assert_eq!(matches(pattern, output), expected, "{pattern} {output}");
    }
}

#[test]
fn the_manifests_have_no_findings() -> Result<()> {
    let elsewhere = RUN_ELSEWHERE.map(|(page, _)| page);
    for page in [&ONE_CLUSTER[..], &[TWO_NETWORKS, LINKERD, IPAM], &elsewhere].concat() {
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

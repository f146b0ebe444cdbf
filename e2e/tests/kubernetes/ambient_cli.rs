// SPDX-License-Identifier: Apache-2.0
//! The `ambient` CLI with a real kubectl and API server: managing waypoints in the lab, checking an installation that
//! exists only as API objects, and querying ztunnels both directly and through the kubelets.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use cluster::Kind;
use e2e::handle::{CommandOutput, HANG_TIMEOUT, Lab, eventually};
use e2e::harness::clients::Client::Kubectl;
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::kubernetes::Cluster;
use e2e::manifests::deploy;
use serde_json::{Value, json};

use super::lab::lab;
use super::waypoints::gateway;

/// Selects the ztunnel of the node that the command runs on.
const LOCAL_ZTUNNEL: &str = "--ztunnel=127.0.0.1:15000";

/// Builds the `ambient` binary with the tests' profile and returns its path.
pub(super) fn ambient() -> Result<PathBuf> {
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let dir = binaries::build_only(&["ambient"], &Environment::from_process(), e2e)?;
    Ok(dir.join("ambient"))
}

/// Runs `ambient` and kubectl on a lab node.
pub(super) struct CliRunner<'l> {
    lab: &'l Lab,
    ambient: String,
    kubectl: String,
    kubeconfig: PathBuf,
}

impl<'l> CliRunner<'l> {
    pub(super) fn new(lab: &'l Lab) -> Result<Self> {
        Ok(Self {
            lab,
            ambient: ambient()?.display().to_string(),
            kubectl: Kubectl.path()?.display().to_string(),
            kubeconfig: lab.state().kubeconfig(),
        })
    }

    fn run(&self, program: &str, args: &str) -> Result<CommandOutput> {
        let home = format!("HOME={}", self.lab.state().kubernetes().display());
        let args = args.split_whitespace();
        let command = ["exec", "node-a", "--", "env", &home, program];
        self.lab
            .run(&command.into_iter().chain(args).collect::<Vec<_>>())
    }

    /// Runs `ambient` against this cluster.
    fn run_ambient(&self, args: &str) -> Result<CommandOutput> {
        let (kubectl, kubeconfig) = (&self.kubectl, self.kubeconfig.display());
        let flags = format!("--kubectl {kubectl} --kubeconfig {kubeconfig}");
        self.run(&self.ambient, &format!("{args} {flags}"))
    }

    /// Runs `ambient`, requires the exit code `status`, and returns its stdout.
    pub(super) fn stdout(&self, args: &str, status: i32) -> Result<String> {
        let output = self.run_ambient(args)?;
        ensure!(output.code == Some(status), "ambient {args}: {output:?}");
        Ok(output.stdout)
    }

    /// Like [`Self::stdout`], with JSON output.
    pub(super) fn json(&self, args: &str, status: i32) -> Result<Value> {
        let stdout = self.stdout(&format!("{args} --output json"), status)?;
        serde_json::from_str(&stdout).context(stdout)
    }

    /// Runs `ambient`, requires exit code 2 and an empty stdout, and returns its stderr.
    pub(super) fn stderr(&self, args: &str) -> Result<String> {
        let output = self.run_ambient(args)?;
        ensure!(
            output.code == Some(2) && output.stdout.is_empty(),
            "ambient {args}: {output:?}"
        );
        Ok(output.stderr)
    }

    pub(super) fn kubectl(&self, args: &str) -> Result<String> {
        let kubeconfig = self.kubeconfig.display();
        let args = format!("--kubeconfig {kubeconfig} {args}");
        let output = self.run(&self.kubectl, &args)?;
        ensure!(output.code == Some(0), "kubectl {args}: {output:?}");
        Ok(output.stdout)
    }
}

/// Splits a table into rows and cells. Cells are separated by at least two spaces.
fn cells(table: &str) -> Vec<Vec<&str>> {
    fn cells(line: &str) -> Vec<&str> {
        let cells = line.split("  ").map(str::trim);
        cells.filter(|cell| !cell.is_empty()).collect()
    }
    table.lines().map(cells).collect()
}

/// A namespace in the mesh that only the waypoint test uses.
const DESK: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: desk, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: door, namespace: desk}
spec: {gatewayClassName: nobodys, listeners: [{name: http, port: 80, protocol: HTTP}]}
"#;

/// A single test, because each step depends on the previous one.
#[test]
fn waypoint_commands_apply_list_report_and_delete_waypoints() -> Result<()> {
    let (lab, _up) = lab();
    lab.apply(DESK)?;
    let cli = CliRunner::new(lab)?;
    let none = "no waypoint in namespace desk\n";
    assert_eq!(cli.stdout("waypoint list -n desk", 0)?, none);
    let error = cli.stderr("waypoint status wp -n desk")?;
    assert_eq!(error, "ambient: waypoint wp: there is no such waypoint\n");
    let error = cli.stderr("waypoint apply --name door -n desk")?;
    ensure!(
        error.contains(r#"desk/door: there is a Gateway of this name and of class "nobodys""#),
        "{error}"
    );
    let error = cli.stderr("waypoint apply -n nowhere")?;
    ensure!(
        error.contains("namespace nowhere: it does not exist"),
        "{error}"
    );

    let applied = cli.stdout(
        "waypoint apply --name wp -n desk --enroll-namespace --wait",
        0,
    )?;
    assert_eq!(
        applied,
        "waypoint desk/wp applied\nnamespace desk uses it\n"
    );
    let label =
        cli.kubectl(r"get namespace desk -o jsonpath={.metadata.labels.istio\.io/use-waypoint}")?;
    assert_eq!(label, "wp");
    let listed = cli.stdout("waypoint list -n desk", 0)?;
    assert_eq!(
        cells(&listed),
        [
            ["NAME", "REVISION", "TRAFFIC TYPE", "PROGRAMMED"],
            ["wp", "default", "service", "True"]
        ]
    );
    let everywhere = cli.stdout("waypoint list -A", 0)?;
    ensure!(
        cells(&everywhere).contains(&vec!["desk", "wp", "default", "service", "True"]),
        "{everywhere}"
    );
    let status = cli.stdout("waypoint status wp -n desk", 0)?;
    let rows = cells(&status);
    assert_eq!(
        rows[0],
        ["NAME", "STATUS", "TYPE", "REASON", "MESSAGE", "ADDRESSES"]
    );
    assert_eq!(rows[1][..4], ["wp", "True", "Accepted", "Accepted"]);
    assert_eq!(rows[2][..4], ["wp", "True", "Programmed", "Programmed"]);
    let gateways = cli.json("waypoint status -n desk", 0)?;
    let addresses = gateways[0]["status"]["addresses"].as_array();
    let addresses: Vec<&str> = addresses
        .into_iter()
        .flatten()
        .filter_map(|address| address["value"].as_str())
        .collect();
    ensure!(
        addresses.contains(&"wp.desk.svc.cluster.local"),
        "{gateways}"
    );
    assert_eq!(rows[2].last(), Some(&addresses.join(",").as_str()));

    // The conflict is detected before anything is changed.
    let error = cli.stderr("waypoint apply --name other -n desk --enroll-namespace")?;
    ensure!(
        error.contains("namespace desk uses waypoint wp; use --overwrite to replace it"),
        "{error}"
    );
    assert_eq!(
        cli.json("waypoint list -n desk", 0)?
            .as_array()
            .map(Vec::len),
        Some(1)
    );

    // No control plane serves this revision, so `--wait` times out and reports the waypoint.
    let idle = "waypoint apply --name idle --revision nobody --for all -n desk";
    let output = cli.run_ambient(&format!("{idle} --wait --waypoint-timeout 1"))?;
    ensure!(output.code == Some(1), "{output:?}");
    ensure!(
        output.stderr.contains("waypoint desk/idle is not ready: ")
            && output.stderr.contains("timed out waiting"),
        "{output:?}"
    );
    let applied = cli.json(idle, 0)?;
    let labels = json!({"istio.io/rev": "nobody", "istio.io/waypoint-for": "all"});
    assert_eq!(applied["metadata"]["labels"], labels);
    let status = cli.stdout("waypoint status idle -n desk --wait=false", 1)?;
    let rows = cells(&status);
    assert_eq!(rows[1][..4], ["idle", "Unknown", "Accepted", "Pending"]);

    check_forbidden(&cli)?;
    check_one_namespace_user(&cli)?;

    let error = cli.stderr("waypoint delete idle never -n desk")?;
    ensure!(
        error.contains("desk/never: there is no such waypoint, and nothing was deleted"),
        "{error}"
    );
    let error = cli.stderr("waypoint delete door -n desk")?;
    ensure!(error.contains("no such waypoint"), "{error}");
    let deleted = cli.json("waypoint delete --all --revision nobody -n desk", 0)?;
    assert_eq!(deleted, json!([{"namespace": "desk", "name": "idle"}]));
    let output = cli.run_ambient("waypoint delete wp -n desk")?;
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (Some(0), "waypoint desk/wp deleted\n")
    );
    ensure!(
        output.stderr.contains(
            "namespace desk still uses the deleted waypoint: kubectl label namespace desk"
        ),
        "{output:?}"
    );
    eventually("the waypoint's resources are deleted", HANG_TIMEOUT, || {
        let remaining = cli.kubectl("get deployments,services,serviceaccounts -n desk -o name")?;
        ensure!(!remaining.contains("/wp"), "{remaining}");
        Ok(())
    })?;
    assert_eq!(cli.stdout("waypoint list -n desk", 0)?, none);
    Ok(())
}

/// A user without permission to change Gateways or to reach proxies gets the API server's error, and nothing changes.
fn check_forbidden(cli: &CliRunner<'_>) -> Result<()> {
    let kubeconfig = cli.lab.state().kubernetes().join("istiod.json");
    let other = CliRunner {
        kubeconfig,
        ambient: cli.ambient.clone(),
        kubectl: cli.kubectl.clone(),
        lab: cli.lab,
    };
    for args in [
        "waypoint delete wp -n desk",
        "waypoint apply --name mine -n desk",
    ] {
        let error = other.stderr(args)?;
        ensure!(
            error.contains("(Forbidden)")
                && error.contains("system:serviceaccount:istio-system:istiod"),
            "{args}: {error}"
        );
    }
    // This user may list pods, but not get one, which a port-forward starts with.
    for args in ["stat namespaces", "edges -n desk"] {
        let error = other.stderr(args)?;
        let right = r#"cannot get resource "pods""#;
        ensure!(error.contains(right), "{args}: {error}");
    }
    let remaining = cli.json("waypoint list -n desk", 0)?;
    assert_eq!(remaining.as_array().map(Vec::len), Some(2));
    Ok(())
}

/// A user with rights in one namespace gets the statistics of its waypoint, and an error for the ztunnels.
fn check_one_namespace_user(cli: &CliRunner<'_>) -> Result<()> {
    cli.kubectl(
        "create role observer -n desk --verb=get,list,create --resource=pods,pods/portforward",
    )?;
    cli.kubectl("create rolebinding observer -n desk --role=observer --user=observer")?;
    let mut config: Value = serde_json::from_str(&cli.kubectl("config view --raw --output=json")?)?;
    config["users"][0]["user"]["as"] = json!("observer");
    let observer = CliRunner {
        kubeconfig: cli.lab.state().kubernetes().join("observer.json"),
        ..CliRunner::new(cli.lab)?
    };
    std::fs::write(&observer.kubeconfig, config.to_string())?;
    eventually("the observer reads the waypoint", HANG_TIMEOUT, || {
        let stat = observer.json("stat services -n desk --window 1ms", 2)?;
        let (proxy, cause) = (&stat["proxies"][0], &stat["errors"][0]["cause"]);
        let refusal =
            r#"cannot list resource "pods" in API group "" in the namespace "istio-system""#;
        ensure!(proxy["kind"] == "waypoint", "{stat}");
        ensure!(
            cause.as_str().is_some_and(|cause| cause.contains(refusal)),
            "{stat}"
        );
        Ok(())
    })
}

const DENY_POLICY: &str = r#"
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: nobody, namespace: strict}
spec: {action: DENY, rules: [{to: [{operation: {ports: ["9001"]}}]}]}
"#;

#[test]
fn ztunnel_state_is_listed_checked_and_explained() -> Result<()> {
    let (lab, _up) = lab();
    let cli = CliRunner::new(lab)?;
    lab.traffic("shop/client", &["get", "web.shop:80", "/"])?;
    let local = |args: &str| format!("{args} {LOCAL_ZTUNNEL}");

    let workloads = cli.stdout(&local("ps workloads -n shop"), 0)?;
    let rows = cells(&workloads);
    assert_eq!(
        rows[0],
        [
            "NAMESPACE",
            "POD NAME",
            "ADDRESS",
            "NODE",
            "WAYPOINT",
            "PROTOCOL"
        ]
    );
    let (v4, v6) = (lab.v4("shop/client", 1)?, lab.v6("shop/client", 1)?);
    let address = format!("{},{}", v4.ip(), v6.ip());
    ensure!(
        rows.contains(&vec!["shop", "client", &address, "node-a", "None", "HBONE"]),
        "{workloads}"
    );
    ensure!(rows[1..].iter().all(|row| row[0] == "shop"), "{workloads}");
    let services = cli.json(&local("ps services -n shop"), 0)?;
    let services = services.as_array().context("a list")?;
    ensure!(
        services.iter().any(|service| service["name"] == "web"),
        "{services:?}"
    );
    let certificates = cli.json(&local("ps certificates"), 0)?;
    let certificates = certificates.as_array().context("a list")?;
    ensure!(
        certificates.iter().any(|certificate| {
            certificate["identity"] == "spiffe://cluster.local/ns/shop/sa/client"
                && certificate["type"] == "Leaf"
                && certificate["valid"] == true
        }),
        "{certificates:?}"
    );
    lab.apply(DENY_POLICY)?;
    eventually("the policy is known", HANG_TIMEOUT, || {
        let policies = cli.stdout(&local("ps policies"), 0)?;
        let row = ["strict", "nobody", "Deny", "Namespace"];
        ensure!(
            cells(&policies).iter().any(|cells| *cells == row),
            "{policies}"
        );
        Ok(())
    })?;

    let explained = cli.stdout(&local("explain shop/client strict/ledger:9000"), 0)?;
    for part in ["source", "shop/client", "strict/ledger", "allowed: "] {
        ensure!(explained.contains(part), "{part}: {explained}");
    }
    let args = "explain shop/client strict/ledger:9001";
    let denied = cli.stdout(&local(args), 1)?;
    ensure!(
        denied.contains("NOT ALLOWED: ") && denied.contains("strict/nobody"),
        "{denied}"
    );
    assert_eq!(cli.json(&local(args), 1)?["allowed"], false);
    lab.delete("authorizationpolicy", "strict/nobody")?;
    eventually("the connection is allowed again", HANG_TIMEOUT, || {
        cli.stdout(&local(args), 0).map(drop)
    })?;

    // The check fails while a pod of another test waits for its certificate.
    let check = eventually("check passes", HANG_TIMEOUT, || {
        cli.stdout(&local("check"), 0)
    })?;
    ensure!(
        check.starts_with("ztunnel 127.0.0.1:15000\n  ok    responds, version ")
            && check.contains("certificates are valid"),
        "{check}"
    );
    let check = eventually("check passes", HANG_TIMEOUT, || {
        cli.json(&local("check"), 0)
    })?;
    assert_eq!(check["ok"], true);
    // If one of two ztunnels is unreachable, the other is still listed.
    let output = cli.run_ambient(&local("ps workloads -n shop --ztunnel 127.0.0.1:1"))?;
    ensure!(
        output.code == Some(2)
            && output.stdout == workloads
            && output
                .stderr
                .contains("http://127.0.0.1:1/config_dump: Connection refused"),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn check_passes_through_the_kubelets_and_from_outside_the_lab() -> Result<()> {
    let (lab, _up) = lab();
    let cli = CliRunner::new(lab)?;
    let check = eventually("check passes", HANG_TIMEOUT, || cli.stdout("check", 0))?;
    for part in [
        "control plane\n  ok    1 of 1 pods are ready",
        "ztunnels\n  ok    2 of 2 pods are ready",
        "authority\n  ok    ",
        "ztunnel node-b (ztunnel-b)\n  ok    responds",
    ] {
        ensure!(check.contains(part), "{check}");
    }
    let error = cli.stderr("ps workloads --node node-z")?;
    ensure!(error.contains("no ztunnel runs on node node-z"));

    // Another test's waypoint may be starting or ending, which makes the exit status 2.
    let stat = cli.run_ambient("stat namespaces shop --window 1ms --output json")?;
    let stat: Value = serde_json::from_str(&stat.stdout).context(stat.stderr)?;
    let proxies = stat["proxies"].as_array().context("proxies")?.iter();
    let ztunnels = proxies.filter(|proxy| proxy["kind"] == "ztunnel").count();
    ensure!(ztunnels == 2 && stat["rows"][0]["name"] == "shop", "{stat}");

    let mut outside = Command::new(&cli.ambient);
    outside.args(["ps", "workloads", &format!("--lab={}", lab.name())]);
    let listed = outside.output()?;
    let has_pod = String::from_utf8_lossy(&listed.stdout).contains("web-a");
    ensure!(listed.status.success() && has_pod, "{listed:?}");
    Ok(())
}

#[test]
fn kubelets_serve_exec_and_logs_to_the_api_server_only() -> Result<()> {
    let (lab, _up) = lab();
    let exec = ["kubectl", "exec", "-n", "shop", "client", "--", "sh", "-c"];
    let script = "echo $HOSTNAME 100%; echo failed >&2; exit 3";
    let output = lab.run(&[&exec[..], &[script]].concat())?;
    assert_eq!(
        (output.code, &*output.stdout),
        (Some(3), "client 100%\n"),
        "{output:?}"
    );
    ensure!(output.stderr.starts_with("failed\n"), "{output:?}");

    let log = lab.run_ok(&["kubectl", "logs", "-n", "shop", "web-a", "--limit-bytes=7"])?;
    assert_eq!(log, "serving");
    let log = lab.run_ok(&["kubectl", "logs", "-n", "shop", "web-a", "--tail=1"])?;
    assert_eq!(log.lines().count(), 1, "{log}");

    // The same request, with and without the administrator's certificate.
    let path = "/containerLogs/shop/web-a/app";
    let direct = [
        "kubectl",
        "get",
        "--raw",
        path,
        "--server=https://10.77.0.1:10250",
    ];
    ensure!(lab.run_ok(&direct)?.starts_with("serving"));
    let anonymous = [
        "--kubeconfig=/dev/null",
        "--insecure-skip-tls-verify",
        "--token=none",
    ];
    let output = lab.run(&[&direct[..], &anonymous].concat())?;
    ensure!(
        output.code == Some(1) && output.stdout.is_empty(),
        "{output:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_reports_missing_and_unready_components() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let (ambient, kubectl) = tokio::task::block_in_place(|| (ambient(), Kubectl.path()));
    let (ambient, kubectl) = (ambient?, kubectl?);
    let kubeconfig = cluster.kubeconfig();
    let check = |output: &str| -> Result<(Option<i32>, String)> {
        let mut command = Command::new(&ambient);
        command.env_clear().env("HOME", cluster.dir());
        command.arg("check").args(["--output", output]);
        command.arg("--kubectl").arg(&kubectl);
        command.arg("--kubeconfig").arg(&kubeconfig);
        let output = tokio::task::block_in_place(|| command.output())?;
        Ok((output.status.code(), String::from_utf8(output.stdout)?))
    };
    let (code, uninstalled) = check("table")?;
    assert_eq!(code, Some(1), "{uninstalled}");
    for part in [
        "control plane\n  FAIL  is not installed\n",
        "node agents\n  FAIL  is not installed\n",
        "waypoints\n  warn  the cluster has no Gateway API: waypoints cannot be created\n",
    ] {
        ensure!(uninstalled.contains(part), "{uninstalled}");
    }

    let objects = deploy::objects()?;
    cluster.install_crd_for(Kind::Gateway).await?;
    let workloads = ["Deployment", "DaemonSet"];
    let is_workload = |object: &&Value| workloads.iter().any(|kind| object["kind"] == *kind);
    cluster.put(&objects[0]).await?;
    for object in objects.iter().filter(is_workload) {
        let mut object = object.clone();
        object["status"] = match object["kind"] == "Deployment" {
            true => json!({"replicas": 2, "readyReplicas": 1}),
            false => json!({
                "desiredNumberScheduled": 3, "currentNumberScheduled": 3, "numberMisscheduled": 0,
                "numberReady": 3, "updatedNumberScheduled": 2,
            }),
        };
        cluster.put(&object).await?;
    }
    let mut shop = gateway("late");
    cluster.put(&super::fixture::namespace("shop")).await?;
    shop["status"] = json!({"conditions": [{"type": "Programmed", "status": "False"}]});
    cluster.put(&shop).await?;
    let version = env!("CARGO_PKG_VERSION");
    let (code, installed) = check("table")?;
    let expected = format!(
        "control plane
  warn  1 of 2 replicas are ready (registry.invalid/culvert/istiod-lite:{version})
node agents
  ok    ready on 3 of 3 nodes (registry.invalid/culvert/redirect:{version})
  warn  2 of 3 nodes have this version
ztunnels
  ok    ready on 3 of 3 nodes (registry.invalid/culvert/ztunnel:{version})
  warn  2 of 3 nodes have this version
waypoints
  warn  shop/late is not ready: ambient waypoint status late -n shop
ztunnels
  FAIL  can't be queried: /api/v1/namespaces/istio-system/pods?labelSelector=app%3Dztunnel: no ztunnel runs

Result: FAILED. Failures: 1. Warnings: 4.
"
    );
    assert_eq!((code, installed), (Some(1), expected));
    let (_, report) = check("json")?;
    let report: Value = serde_json::from_str(&report)?;
    let levels: Vec<&Value> = report["findings"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|finding| &finding["level"])
        .collect();
    assert_eq!(
        levels,
        [
            "warning", "ok", "warning", "ok", "warning", "warning", "failure"
        ]
    );
    Ok(())
}

// SPDX-License-Identifier: Apache-2.0
//! The `e2e` command line, as a person or a script uses it.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, PoisonError};

use e2e::handle::status::LabStatus;
use e2e::handle::{Lab, SharedLab};
use e2e::host::environment::Environment;
use e2e::tour::TourReport;

static SHARED: SharedLab = SharedLab::new("cli", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    SHARED.lab()
}

fn e2e(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_e2e"))
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

/// Runs an `e2e` command against the shared lab; returns its exit code, stdout and stderr.
fn run_in_lab(arguments: &[&str]) -> (Option<i32>, String, String) {
    let finished = lab().run(arguments).unwrap();
    (finished.code, finished.stdout, finished.stderr)
}

/// Builds one of the workspace's binaries and returns its path.
fn build_binary(binary: &str) -> PathBuf {
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let dir = e2e::host::binaries::build_only(&[binary], &Environment::from_process(), e2e);
    dir.unwrap().join(binary)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn up_once_passes_the_tour_and_reports_it_as_json() {
    let name = format!("once-{}", std::process::id());
    let output = e2e(&["--lab", &name, "up", "--once", "--output", "json"]);
    let tour_report: TourReport = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(&output.stderr)));
    for scenario in &tour_report.scenarios {
        assert!(
            scenario.passed,
            "{}: {:?}",
            scenario.path, scenario.failures
        );
    }
    for check in tour_report.checks() {
        assert!(check.passed, "{}: {}", check.name, check.observed);
    }
    assert_eq!(tour_report.ingress_checks.len(), 3);
    assert_eq!(tour_report.upgrade_checks.len(), 3);
    assert_eq!(tour_report.opt_in_checks.len(), 3);
    assert_eq!(
        tour_report.waypoint_checks.len(),
        6,
        "{:?}",
        tour_report.waypoint_checks
    );
    assert!(
        tour_report.scenarios.len() >= 12,
        "only {} scenarios",
        tour_report.scenarios.len()
    );
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    // The lab is gone, and so are its files.
    let output = e2e(&["--lab", &name, "status"]);
    assert!(
        text(&output.stderr).contains("no lab is running"),
        "{}",
        text(&output.stderr)
    );
}

#[test]
fn exec_forwards_stdout_and_the_exit_code() {
    let (code, stdout, _) = run_in_lab(&[
        "exec",
        "shop/client",
        "--",
        "sh",
        "-c",
        "echo hello; exit 7",
    ]);
    assert_eq!((code, stdout.as_str()), (Some(7), "hello\n"));
}

#[test]
fn exec_runs_in_the_pods_network_namespace() {
    let address = lab().pod("shop/client").unwrap().addresses.unwrap();
    let (code, stdout, stderr) =
        run_in_lab(&["exec", "shop/client", "--", "cat", "/proc/net/fib_trie"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains(&address.v4.to_string()), "{stdout}");
    let (_, other, _) = run_in_lab(&["exec", "node-b", "--", "cat", "/proc/net/fib_trie"]);
    assert!(!other.contains(&address.v4.to_string()), "{other}");
}

#[test]
fn exec_lists_existing_pods_for_an_unknown_pod() {
    let (code, _, stderr) = run_in_lab(&["exec", "shop/nobody", "--", "true"]);
    assert_eq!(code, Some(1));
    assert!(stderr.contains("shop/client"), "{stderr}");
}

/// Serializes the tests that check for manifest problems with those that cause them.
static MANIFESTS_LOCK: Mutex<()> = Mutex::new(());

#[test]
fn upgrade_refuses_a_daemon_without_a_hot_restart() {
    let (code, _, errors) = run_in_lab(&["upgrade", "istiod-lite"]);
    assert_ne!(code, Some(0));
    assert!(errors.contains("use `e2e kill istiod-lite`"), "{errors}");
}

#[test]
fn status_shows_the_last_good_version_of_a_broken_manifest() {
    let _manifests = MANIFESTS_LOCK
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let policy = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\n\
                  metadata: {name: mangled, namespace: outside}\nspec: {action: DENY, rules: [{}]}\n";
    lab().apply(policy).unwrap();
    let file = lab()
        .state()
        .manifests()
        .join("authorizationpolicy.outside.mangled.yaml");
    let good = std::fs::read_to_string(&file).unwrap();
    let wait_for_policy =
        |description: &str,
         predicate: &dyn Fn(Option<&e2e::handle::status::ResourceStatus>) -> bool| {
            e2e::handle::eventually(description, std::time::Duration::from_secs(60), || {
                let (_, json, _) = run_in_lab(&["status", "--output", "json"]);
                let status: LabStatus = serde_json::from_str(&json)?;
                let found = status
                    .policies
                    .iter()
                    .find(|policy| policy.name == "outside/mangled");
                anyhow::ensure!(predicate(found), "{found:?}");
                Ok(())
            })
            .unwrap();
        };
    wait_for_policy("the policy is accepted", &|found| {
        found.is_some_and(|policy| policy.broken.is_none() && !policy.conditions.is_empty())
    });
    std::fs::write(&file, good.replace("DENY", "[")).unwrap();
    wait_for_policy("the last good version is shown with the error", &|found| {
        found.is_some_and(|policy| {
            let error = policy.broken.as_deref().unwrap_or_default();
            policy.summary == "DENY"
                && !policy.conditions.is_empty()
                && error.contains("authorizationpolicy.outside.mangled.yaml")
        })
    });
    let (_, table, _) = run_in_lab(&["status"]);
    assert!(
        table.contains("last good version, as its manifest is broken"),
        "{table}"
    );
    std::fs::write(&file, good).unwrap();
    wait_for_policy("the manifest is valid again", &|found| {
        found.is_some_and(|policy| policy.broken.is_none())
    });
    lab()
        .delete("authorizationpolicy", "outside/mangled")
        .unwrap();
    wait_for_policy("the policy is deleted", &|found| found.is_none());
}

#[test]
fn status_shows_every_pod_with_identity_and_capture() {
    let _manifests = MANIFESTS_LOCK
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let (code, stdout, stderr) = run_in_lab(&["status", "--output", "json"]);
    assert_eq!(code, Some(0), "{stderr}");
    let status: LabStatus = serde_json::from_str(&stdout).unwrap();
    let pod = |name: &str| {
        status
            .pods
            .iter()
            .find(|pod| pod.name == name)
            .unwrap_or_else(|| panic!("no {name}: {stdout}"))
    };
    let client = pod("shop/client");
    assert!(
        client.ready && client.redirection == "enabled",
        "{client:?}"
    );
    assert_eq!(client.identity, "spiffe://cluster.local/ns/shop/sa/client");
    assert_eq!(pod("outside/legacy").redirection, "");
    assert!(
        status.daemons.len() == 5 && status.daemons.iter().all(|daemon| daemon.healthy),
        "{:?}",
        status.daemons
    );
    let policy = status
        .policies
        .iter()
        .find(|policy| policy.name == "shop/vault-clients")
        .unwrap();
    assert!(
        policy
            .conditions
            .iter()
            .any(|condition| condition.starts_with("ZtunnelAccepted=True")),
        "{policy:?}"
    );
    assert_eq!(status.problems, Vec::<String>::new());
    // The table shows the same.
    let (_, table, _) = run_in_lab(&["status"]);
    let row = table
        .lines()
        .find(|line| line.starts_with("  shop/client "));
    assert!(
        table.contains("REDIRECTION") && row.unwrap().contains(" enabled "),
        "{table}"
    );
}

#[test]
fn apply_and_delete_change_the_cluster() {
    let mut file = tempfile::Builder::new().suffix(".yaml").tempfile().unwrap();
    write!(file, "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: note, namespace: shop}}\ndata: {{a: b}}\n").unwrap();
    let path = file.path().to_str().unwrap();
    assert_eq!(
        run_in_lab(&["apply", path]).1,
        "ConfigMap shop/note created\n"
    );
    assert_eq!(
        run_in_lab(&["apply", path]).1,
        "ConfigMap shop/note unchanged\n"
    );
    assert_eq!(
        run_in_lab(&["delete", "configmap", "shop/note"]).1,
        "ConfigMap shop/note deleted\n"
    );
    let (code, _, stderr) = run_in_lab(&["delete", "configmap", "shop/note"]);
    assert!(
        code == Some(1) && stderr.contains("there is no ConfigMap shop/note"),
        "{stderr}"
    );
}

const APPLICATION: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: cart}
spec:
  selector: {matchLabels: {app: cart}}
  template:
    metadata: {labels: {app: cart}}
    spec: {containers: [{name: main, image: example.com/cart, ports: [{containerPort: 8080}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: cart}
spec: {selector: {app: cart}, ports: [{name: http, port: 8080}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: migrate}
";

const ROUTE_TO_MISSING_BACKEND: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: cart}
spec:
  parentRefs: [{group: '', kind: Service, name: cart}]
  rules: [{backendRefs: [{name: carts, port: 8080}]}]
";

fn wait_for_status(description: &str, predicate: impl Fn(&LabStatus) -> bool) {
    let waited = e2e::handle::eventually(description, e2e::handle::HANG_TIMEOUT, || {
        let status = serde_json::from_str(&lab().run_ok(&["status", "-o", "json"])?)?;
        anyhow::ensure!(predicate(&status), "{status:?}");
        Ok(())
    });
    waited.unwrap();
}

#[test]
fn apply_status_exec_and_delete_work_as_with_kubectl() {
    let _manifests = MANIFESTS_LOCK
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("routes")).unwrap();
    std::fs::write(dir.path().join("app.yaml"), APPLICATION).unwrap();
    std::fs::write(dir.path().join("routes/cart.YML"), ROUTE_TO_MISSING_BACKEND).unwrap();
    let path = dir.path().to_str().unwrap();
    let (code, stdout, stderr) = run_in_lab(&["apply", "-n", "shop", "-f", path]);
    assert_eq!(
        (code, stdout.lines().count()),
        (Some(0), 3),
        "{stdout}{stderr}"
    );
    assert!(stderr.contains("Job migrate skipped"), "{stderr}");
    let labelled = run_in_lab(&["label", "-n", "shop", "svc/cart", "a=b", "--overwrite"]);
    assert_eq!(labelled.1, "Service shop/cart labelled\n", "{labelled:?}");

    wait_for_status(
        "the workload runs and the invalid route is listed",
        |status| {
            let mut workloads = status.workloads.iter();
            workloads.any(|workload| {
                workload.name == "shop/cart" && (workload.ready, workload.desired) == (1, 1)
            }) && status.pods.iter().any(|pod| pod.stand_ins == ["main"])
                && status
                    .routes
                    .iter()
                    .any(|route| !route.conditions.is_empty())
                && status
                    .problems
                    .iter()
                    .any(|problem| problem.starts_with("HTTPRoute shop/cart: "))
        },
    );
    let (_, table, _) = run_in_lab(&["status"]);
    assert!(table.contains("stand-in: main"), "{table}");
    assert!(
        table.lines().all(|line| line.chars().count() <= 120),
        "{table}"
    );
    let (_, host, stderr) = run_in_lab(&[
        "exec",
        "shop/deploy/cart",
        "--",
        "cat",
        "/proc/sys/kernel/hostname",
    ]);
    assert!(host.starts_with("cart-"), "{host}{stderr}");
    assert_eq!(
        run_in_lab(&["logs", "-n", "shop", "deployment/cart"]).0,
        Some(0)
    );

    let (code, stdout, stderr) = run_in_lab(&["delete", "-n", "shop", "-f", path]);
    assert_eq!(
        (code, stdout.lines().count()),
        (Some(0), 3),
        "{stdout}{stderr}"
    );
    wait_for_status("the application is deleted", |status| {
        status.problems.is_empty()
            && status
                .pods
                .iter()
                .all(|pod| !pod.name.starts_with("shop/cart"))
    });
}

#[test]
fn logs_follow_prints_what_is_logged_later() {
    let mut command = lab().command(&["logs", "-f", "ztunnel-b"]);
    let mut logs = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(logs.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    // No other test connects to this pod.
    let target = lab().v4("shop/vault", 9000).unwrap().to_string();
    lab().traffic("shop/client", &["echo", &target]).unwrap();
    assert!(lines.any(|line| line.unwrap().contains(&target)));
    logs.kill().unwrap();
    logs.wait().unwrap();
}

#[test]
fn apply_rejects_an_invalid_manifest_and_changes_nothing() {
    let error = lab().apply("apiVersion: v1\nkind: Service\nmetadata: {name: broken, namespace: shop}\nspec: {ports: [{port: many}]}\n");
    let error = error.unwrap_err().to_string();
    assert!(
        error.contains("broken") && error.contains("port"),
        "{error}"
    );
    let (_, stdout, _) = run_in_lab(&["status"]);
    assert!(!stdout.contains("shop/broken"), "{stdout}");
}

#[test]
fn capture_shows_tls_and_plaintext_packets() {
    let mut capture = lab()
        .command(&["capture", "node-b", "--seconds", "300"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut started = String::new();
    let mut stderr = BufReader::new(capture.stderr.take().unwrap());
    stderr.read_line(&mut started).unwrap();
    assert!(started.starts_with("capturing on node-b"), "{started}");
    let target = lab().v4("shop/web-b", 9000).unwrap().to_string();
    let mut lines = BufReader::new(capture.stdout.take().unwrap()).lines();
    for (client, expected) in [
        ("shop/client", "TLS application data"),
        ("outside/legacy", "PLAINTEXT \"in the clear"),
    ] {
        let arguments = ["echo", &target, "--marker", "in the clear "];
        assert!(lab().traffic(client, &arguments).unwrap().is_done());
        let shown = lines.any(|line| line.unwrap().contains(expected));
        assert!(shown, "the capture ended without a line with {expected}");
    }
    capture.kill().unwrap();
    capture.wait().unwrap();
}

#[test]
fn logs_accepts_daemon_and_pod_names() {
    for name in [
        "istiod-lite",
        "ztunnel-a",
        "istio-cni-node-b",
        "shop/client",
    ] {
        let (code, stdout, stderr) = run_in_lab(&["logs", name]);
        assert!(code == Some(0) && !stdout.is_empty(), "{name}: {stderr}");
    }
}

#[test]
fn a_second_up_reports_that_the_lab_is_already_running() {
    let (code, _, stderr) = run_in_lab(&["up"]);
    assert!(
        code == Some(1) && stderr.contains("running already"),
        "{stderr}"
    );
}

#[test]
fn no_process_remains_after_down_or_kill() {
    for shutdown in [Shutdown::Down, Shutdown::Killed] {
        let name = format!("{shutdown:?}-{}", std::process::id()).to_lowercase();
        let mut up = Command::new(env!("CARGO_BIN_EXE_e2e"))
            .args(["--lab", &name, "up", "--no-tour"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stderr = BufReader::new(up.stderr.take().unwrap()).lines();
        let lines = stderr.by_ref().map_while(Result::ok);
        let lines: Vec<_> = lines
            .take_while(|line| !line.contains("stays up"))
            .collect();
        let dashboard = format!("--lab={name}");
        let is_address = |line: &String| line.starts_with("The dashboard is at http://127.0.0.1:");
        assert!(lines.iter().any(is_address), "{lines:?}");
        assert_eq!(processes_with(&dashboard).len(), 1);
        let environment = Environment::from_process();
        let handle =
            e2e::handle::eventually("the lab is up", std::time::Duration::from_secs(120), || {
                e2e::handle::LabHandle::attach(&environment, &name)
            })
            .unwrap();
        let root: PathBuf = handle.state().root().to_owned();
        match shutdown {
            Shutdown::Down => handle.run_ok(&["down"]).map(drop).unwrap(),
            Shutdown::Killed => up.kill().unwrap(),
        }
        up.wait().unwrap();
        let root = root.to_str().unwrap();
        e2e::handle::eventually(
            "every process is gone",
            std::time::Duration::from_secs(60),
            || {
                let remaining = [root, &dashboard].map(processes_with).concat();
                anyhow::ensure!(remaining.is_empty(), "{remaining:?}");
                Ok(())
            },
        )
        .unwrap();
    }
}

#[test]
fn each_daemon_has_exactly_the_capabilities_that_it_is_granted() {
    let (_, stdout, _) = run_in_lab(&["status", "--output", "json"]);
    let status: LabStatus = serde_json::from_str(&stdout).unwrap();
    let (net_admin, net_raw, sys_ptrace, sys_admin, dac_override) =
        (1 << 12, 1 << 13, 1 << 19, 1 << 21, 1 << 1);
    for daemon in &status.daemons {
        let granted: u64 = match daemon.name.as_str() {
            "istiod-lite" => 0,
            name if name.starts_with("ztunnel") => net_admin | net_raw | sys_admin,
            _ => net_admin | net_raw | sys_ptrace | sys_admin | dac_override,
        };
        let path = format!("/proc/{}/status", daemon.pid.unwrap());
        let (_, process, stderr) = run_in_lab(&["exec", "node-a", "--", "cat", &path]);
        for set in ["CapPrm", "CapEff", "CapBnd"] {
            let line = process
                .lines()
                .find(|line| line.starts_with(set))
                .unwrap_or_else(|| panic!("{path}: {stderr}"));
            let actual = u64::from_str_radix(line.split_whitespace().last().unwrap(), 16).unwrap();
            assert_eq!(actual, granted, "{}: {line}", daemon.name);
        }
    }
}

#[test]
fn an_ordinary_user_runs_the_tour_from_installed_binaries() {
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::CommandExt as _;
    if !nix::unistd::geteuid().is_root() {
        // Not root: every other test has already run as an ordinary user.
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    for binary in e2e::host::binaries::BINARIES.into_iter().chain(["e2e"]) {
        // In a child process: a file that is open for writing here leaks into other tests' children, and cannot be run.
        let mut copy = Command::new("cp");
        let status = copy.arg(build_binary(binary)).arg(dir.path()).status();
        assert!(status.unwrap().success());
    }
    let output = Command::new(dir.path().join("e2e"))
        .args(["--lab", &format!("user-{}", std::process::id())])
        // The link must work without a TUN device, which may be accessible only to root.
        .args(["up", "--once", "--output", "json", "--link", "delay=1ms"])
        // `e2e` must find the binaries in its own directory and build nothing.
        .env_remove("E2E_BIN_DIR")
        .env("CARGO", "/nonexistent")
        .env_remove("XDG_RUNTIME_DIR")
        .current_dir("/")
        .uid(1000)
        .gid(1000)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let tour_report: TourReport = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(&output.stderr)));
    let failed: Vec<_> = tour_report
        .scenarios
        .iter()
        .filter(|scenario| !scenario.passed)
        .map(|scenario| (&scenario.path, &scenario.failures))
        .collect();
    let failed_checks: Vec<_> = tour_report.checks().filter(|check| !check.passed).collect();
    assert!(
        failed.is_empty() && failed_checks.is_empty() && output.status.success(),
        "{failed:?} {failed_checks:?}"
    );
}

#[test]
fn every_binary_prints_its_version_and_commit() {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for binary in e2e::host::binaries::BINARIES
        .into_iter()
        .chain(["e2e", "ambient"])
    {
        let mut command = Command::new(build_binary(binary));
        let output = command.arg("--version").env_clear().output().unwrap();
        let line = text(&output.stdout);
        assert!(output.status.success(), "{binary}: {output:?}");
        let prefix = format!("{binary} {} (commit ", env!("CARGO_PKG_VERSION"));
        let rest = line.strip_prefix(&prefix).expect(&line);
        let commit = rest.split([',', ')']).next().unwrap();
        if !checkout.join(".git").exists() {
            assert_eq!(commit, "unknown");
            continue;
        }
        // Not necessarily HEAD: a commit alone recompiles nothing.
        let mut git = Command::new("git");
        let kind = git.current_dir(&checkout).args(["cat-file", "-t", commit]);
        assert_eq!(text(&kind.output().unwrap().stdout), "commit\n", "{line}");
    }
}

#[test]
fn bash_completes_the_commands_of_both_tools() {
    for (binary, typed, completed) in [
        ("e2e", "sta", "status\nstart\n"),
        ("ambient", "wayp", "waypoint\n"),
    ] {
        let script = format!(
            r#"PATH=${{0%/*}}:$PATH; source <({binary} completion bash); COMP_WORDS=({binary} {typed}); COMP_CWORD=1
            [[ $(complete -p {binary}) =~ -F.([a-z0-9_]+) ]]; "${{BASH_REMATCH[1]}}" {binary} {typed} {binary}; printf '%s\n' "${{COMPREPLY[@]}}""#
        );
        let mut bash = Command::new("bash");
        let output = bash
            .args(["-c", &script])
            .arg(build_binary(binary))
            .output();
        assert_eq!(text(&output.unwrap().stdout), completed, "{binary}");
    }
}

#[derive(Debug, Clone, Copy)]
enum Shutdown {
    Down,
    Killed,
}

/// Command lines of the processes that mention a lab's directory.
fn processes_with(root: &str) -> Vec<String> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let lines = entries.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    lines
        .map(|line| text(&line).replace('\0', " "))
        .filter(|line| line.contains(root))
        .collect()
}

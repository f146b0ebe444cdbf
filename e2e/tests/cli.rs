// SPDX-License-Identifier: Apache-2.0
//! The commands, as a person or a script uses them.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, PoisonError};

use e2e::environment::Environment;
use e2e::handle::{Lab, Shared};
use e2e::status::Status;
use e2e::tour::Proved;

static SHARED: Shared = Shared::new("cli", env!("CARGO_BIN_EXE_e2e"));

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

/// Runs a command about the shared lab.
fn here(arguments: &[&str]) -> (Option<i32>, String, String) {
    let finished = lab().run(arguments).unwrap();
    (finished.code, finished.stdout, finished.stderr)
}

/// The path of one of the workspace's programs.
fn built(program: &str) -> PathBuf {
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let folder = e2e::binaries::build_only(&[program], &Environment::of_process(), e2e);
    folder.unwrap().join(program)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn up_once_proves_everything_and_says_so_as_data() {
    let name = format!("once-{}", std::process::id());
    let output = e2e(&["--lab", &name, "up", "--once", "--output", "json"]);
    let proved: Proved = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(&output.stderr)));
    for fact in &proved.facts {
        assert!(fact.holds, "{}: {:?}", fact.path, fact.failures);
    }
    for claim in &proved.claims {
        assert!(claim.holds, "{}: {}", claim.what, claim.seen);
    }
    assert_eq!(proved.claims.len(), 6, "{:?}", proved.claims);
    assert!(
        proved.facts.len() >= 12,
        "only {} facts",
        proved.facts.len()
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
fn exec_passes_on_what_the_command_says_and_how_it_ends() {
    let (code, stdout, _) = here(&[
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
fn exec_runs_in_the_pods_own_network() {
    let address = lab().pod("shop/client").unwrap().addresses.unwrap();
    let (code, stdout, stderr) = here(&["exec", "shop/client", "--", "cat", "/proc/net/fib_trie"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains(&address.v4.to_string()), "{stdout}");
    let (_, other, _) = here(&["exec", "node-b", "--", "cat", "/proc/net/fib_trie"]);
    assert!(!other.contains(&address.v4.to_string()), "{other}");
}

#[test]
fn exec_names_the_pods_there_are_when_asked_for_another() {
    let (code, _, stderr) = here(&["exec", "shop/nobody", "--", "true"]);
    assert_eq!(code, Some(1));
    assert!(stderr.contains("shop/client"), "{stderr}");
}

/// For those who look at what is wrong with the manifests, and those who break them.
static MANIFESTS: Mutex<()> = Mutex::new(());

#[test]
fn status_shows_what_is_in_force_of_a_broken_manifest() {
    let _manifests = MANIFESTS.lock().unwrap_or_else(PoisonError::into_inner);
    let policy = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\n\
                  metadata: {name: mangled, namespace: outside}\nspec: {action: DENY, rules: [{}]}\n";
    lab().apply(policy).unwrap();
    let file = lab()
        .state()
        .manifests()
        .join("authorizationpolicy.outside.mangled.yaml");
    let good = std::fs::read_to_string(&file).unwrap();
    let mangled = |what: &str, holds: &dyn Fn(Option<&e2e::status::ResourceStatus>) -> bool| {
        e2e::handle::eventually(what, std::time::Duration::from_secs(60), || {
            let (_, json, _) = here(&["status", "--output", "json"]);
            let status: Status = serde_json::from_str(&json)?;
            let found = status
                .policies
                .iter()
                .find(|policy| policy.name == "outside/mangled");
            anyhow::ensure!(holds(found), "{found:?}");
            Ok(())
        })
        .unwrap();
    };
    mangled("it is accepted", &|found| {
        found.is_some_and(|policy| policy.broken.is_none() && !policy.conditions.is_empty())
    });
    std::fs::write(&file, good.replace("DENY", "[")).unwrap();
    mangled(
        "its last good version is shown with what is wrong",
        &|found| {
            found.is_some_and(|policy| {
                let why = policy.broken.as_deref().unwrap_or_default();
                policy.summary == "DENY"
                    && !policy.conditions.is_empty()
                    && why.contains("authorizationpolicy.outside.mangled.yaml")
            })
        },
    );
    let (_, table, _) = here(&["status"]);
    assert!(
        table.contains("last good version, as its manifest is broken"),
        "{table}"
    );
    std::fs::write(&file, good).unwrap();
    mangled("it is mended", &|found| {
        found.is_some_and(|policy| policy.broken.is_none())
    });
    lab()
        .delete("authorizationpolicy", "outside/mangled")
        .unwrap();
    mangled("it is gone", &|found| found.is_none());
}

#[test]
fn status_shows_every_pod_with_identity_and_capture() {
    let _manifests = MANIFESTS.lock().unwrap_or_else(PoisonError::into_inner);
    let (code, stdout, stderr) = here(&["status", "--output", "json"]);
    assert_eq!(code, Some(0), "{stderr}");
    let status: Status = serde_json::from_str(&stdout).unwrap();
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
    // The same for people.
    let (_, table, _) = here(&["status"]);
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
    assert_eq!(here(&["apply", path]).1, "ConfigMap shop/note created\n");
    assert_eq!(here(&["apply", path]).1, "ConfigMap shop/note unchanged\n");
    assert_eq!(
        here(&["delete", "configmap", "shop/note"]).1,
        "ConfigMap shop/note deleted\n"
    );
    let (code, _, stderr) = here(&["delete", "configmap", "shop/note"]);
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

const ROUTE_TO_NOTHING: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: cart}
spec:
  parentRefs: [{group: '', kind: Service, name: cart}]
  rules: [{backendRefs: [{name: carts, port: 8080}]}]
";

fn wait_for_status(what: &str, holds: impl Fn(&Status) -> bool) {
    let waited = e2e::handle::eventually(what, e2e::handle::HANG_TIMEOUT, || {
        let status = serde_json::from_str(&lab().must(&["status", "-o", "json"])?)?;
        anyhow::ensure!(holds(&status), "{status:?}");
        Ok(())
    });
    waited.unwrap();
}

#[test]
fn an_application_is_applied_shown_entered_and_deleted_as_with_kubectl() {
    let _manifests = MANIFESTS.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("routes")).unwrap();
    std::fs::write(folder.path().join("app.yaml"), APPLICATION).unwrap();
    std::fs::write(folder.path().join("routes/cart.YML"), ROUTE_TO_NOTHING).unwrap();
    let path = folder.path().to_str().unwrap();
    let (code, stdout, stderr) = here(&["apply", "-n", "shop", "-f", path]);
    assert_eq!(
        (code, stdout.lines().count()),
        (Some(0), 3),
        "{stdout}{stderr}"
    );
    assert!(stderr.contains("Job migrate skipped"), "{stderr}");
    let labelled = here(&["label", "-n", "shop", "svc/cart", "a=b", "--overwrite"]);
    assert_eq!(labelled.1, "Service shop/cart labelled\n", "{labelled:?}");

    wait_for_status("the workload runs and the mistake is listed", |status| {
        let mut workloads = status.workloads.iter();
        workloads.any(|workload| {
            workload.name == "shop/cart" && (workload.ready, workload.wanted) == (1, 1)
        }) && status.pods.iter().any(|pod| pod.stand_ins == ["main"])
            && status
                .routes
                .iter()
                .any(|route| !route.conditions.is_empty())
            && status
                .problems
                .iter()
                .any(|problem| problem.starts_with("HTTPRoute shop/cart: "))
    });
    let (_, table, _) = here(&["status"]);
    assert!(table.contains("stand-in: main"), "{table}");
    assert!(
        table.lines().all(|line| line.chars().count() <= 120),
        "{table}"
    );
    let (_, host, stderr) = here(&[
        "exec",
        "shop/deploy/cart",
        "--",
        "cat",
        "/proc/sys/kernel/hostname",
    ]);
    assert!(host.starts_with("cart-"), "{host}{stderr}");
    assert_eq!(here(&["logs", "-n", "shop", "deployment/cart"]).0, Some(0));

    let (code, stdout, stderr) = here(&["delete", "-n", "shop", "-f", path]);
    assert_eq!(
        (code, stdout.lines().count()),
        (Some(0), 3),
        "{stdout}{stderr}"
    );
    wait_for_status("nothing is left of it", |status| {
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
fn apply_explains_a_mistake_and_changes_nothing() {
    let error = lab().apply("apiVersion: v1\nkind: Service\nmetadata: {name: broken, namespace: shop}\nspec: {ports: [{port: many}]}\n");
    let error = error.unwrap_err().to_string();
    assert!(
        error.contains("broken") && error.contains("port"),
        "{error}"
    );
    let (_, stdout, _) = here(&["status"]);
    assert!(!stdout.contains("shop/broken"), "{stdout}");
}

#[test]
fn capture_shows_what_the_wire_carries() {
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
fn logs_are_found_by_the_names_people_use() {
    for name in [
        "istiod-lite",
        "ztunnel-a",
        "istio-cni-node-b",
        "shop/client",
    ] {
        let (code, stdout, stderr) = here(&["logs", name]);
        assert!(code == Some(0) && !stdout.is_empty(), "{name}: {stderr}");
    }
}

#[test]
fn a_second_up_says_that_the_lab_runs() {
    let (code, _, stderr) = here(&["up"]);
    assert!(
        code == Some(1) && stderr.contains("running already"),
        "{stderr}"
    );
}

#[test]
fn a_lab_leaves_nothing_behind_however_it_ends() {
    for end in [End::Down, End::Killed] {
        let name = format!("{end:?}-{}", std::process::id()).to_lowercase();
        let mut up = Command::new(env!("CARGO_BIN_EXE_e2e"))
            .args(["--lab", &name, "up", "--no-tour"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let environment = Environment::of_process();
        let access =
            e2e::handle::eventually("the lab is up", std::time::Duration::from_secs(120), || {
                e2e::handle::Access::to_running(&environment, &name)
            })
            .unwrap();
        let root: PathBuf = access.state().root().to_owned();
        match end {
            End::Down => access.must(&["down"]).map(drop).unwrap(),
            End::Killed => up.kill().unwrap(),
        }
        up.wait().unwrap();
        let root = root.to_str().unwrap();
        e2e::handle::eventually(
            "every process is gone",
            std::time::Duration::from_secs(60),
            || {
                let left = processes_with(root);
                anyhow::ensure!(left.is_empty(), "{left:?}");
                Ok(())
            },
        )
        .unwrap();
    }
}

#[test]
fn each_daemon_has_exactly_the_capabilities_that_it_is_granted() {
    let (_, stdout, _) = here(&["status", "--output", "json"]);
    let status: Status = serde_json::from_str(&stdout).unwrap();
    let (net_admin, net_raw, sys_ptrace, sys_admin, dac_override) =
        (1 << 12, 1 << 13, 1 << 19, 1 << 21, 1 << 1);
    for daemon in &status.daemons {
        let granted: u64 = match daemon.name.as_str() {
            "istiod-lite" => 0,
            name if name.starts_with("ztunnel") => net_admin | net_raw | sys_admin,
            _ => net_admin | net_raw | sys_ptrace | sys_admin | dac_override,
        };
        let path = format!("/proc/{}/status", daemon.pid.unwrap());
        let (_, process, stderr) = here(&["exec", "node-a", "--", "cat", &path]);
        for set in ["CapPrm", "CapEff", "CapBnd"] {
            let line = process
                .lines()
                .find(|line| line.starts_with(set))
                .unwrap_or_else(|| panic!("{path}: {stderr}"));
            let held = u64::from_str_radix(line.split_whitespace().last().unwrap(), 16).unwrap();
            assert_eq!(held, granted, "{}: {line}", daemon.name);
        }
    }
}

#[test]
fn an_ordinary_user_runs_the_tour_from_installed_programs() {
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::CommandExt as _;
    if !nix::unistd::geteuid().is_root() {
        // Then every other test of these files has run as one.
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    for program in e2e::binaries::PROGRAMS.into_iter().chain(["e2e"]) {
        std::fs::copy(built(program), folder.path().join(program)).unwrap();
    }
    let output = Command::new(folder.path().join("e2e"))
        .args(["--lab", &format!("user-{}", std::process::id())])
        // The link needs no TUN device, which may be root's alone.
        .args(["up", "--once", "--output", "json", "--link", "delay=1ms"])
        // It must find the programs beside it, and build nothing.
        .env_remove("E2E_BIN_DIR")
        .env("CARGO", "/nonexistent")
        .env_remove("XDG_RUNTIME_DIR")
        .current_dir("/")
        .uid(1000)
        .gid(1000)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let proved: Proved = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(&output.stderr)));
    let failed: Vec<_> = proved
        .facts
        .iter()
        .filter(|fact| !fact.holds)
        .map(|fact| (&fact.path, &fact.failures))
        .collect();
    let unproved: Vec<_> = proved.claims.iter().filter(|claim| !claim.holds).collect();
    assert!(
        failed.is_empty() && unproved.is_empty() && output.status.success(),
        "{failed:?} {unproved:?}"
    );
}

#[test]
fn every_program_prints_its_version_and_commit() {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for program in e2e::binaries::PROGRAMS
        .into_iter()
        .chain(["e2e", "ambient"])
    {
        let mut command = Command::new(built(program));
        let output = command.arg("--version").env_clear().output().unwrap();
        let line = text(&output.stdout);
        assert!(output.status.success(), "{program}: {output:?}");
        let prefix = format!("{program} {} (commit ", env!("CARGO_PKG_VERSION"));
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
    for (program, typed, completed) in [
        ("e2e", "sta", "status\nstart\n"),
        ("ambient", "wayp", "waypoint\n"),
    ] {
        let script = format!(
            r#"source <("$0" completion bash); COMP_WORDS=({program} {typed}); COMP_CWORD=1
            _{program} {program} {typed} {program}; printf '%s\n' "${{COMPREPLY[@]}}""#
        );
        let mut bash = Command::new("bash");
        let output = bash.args(["-c", &script]).arg(built(program)).output();
        assert_eq!(text(&output.unwrap().stdout), completed, "{program}");
    }
}

#[derive(Debug, Clone, Copy)]
enum End {
    Down,
    Killed,
}

/// Command lines of processes that name a lab's directory.
fn processes_with(root: &str) -> Vec<String> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let lines = entries.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    lines
        .map(|line| text(&line).replace('\0', " "))
        .filter(|line| line.contains(root))
        .collect()
}

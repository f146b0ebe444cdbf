// SPDX-License-Identifier: Apache-2.0
//! A machine outside the cluster: the lab's external host, which runs the units that `ambient workload bootstrap`
//! writes.

mod host;
mod repair;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::metrics::Metrics;
use e2e::handle::{HANG_TIMEOUT, STRICT_POLICY, access_log, eventually, every_attempt};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::kubernetes::tokens::{AUDIENCE, TokenIssuer, TokenOptions};
use e2e::topology::{Node, external, resolver};
use e2e::workloads::traffic::Outcome;
use serde_json::Value;

use super::{CLIENT, lab};

const HOST: &str = "external";
const IDENTITY: &str = "spiffe://cluster.local/ns/shop/sa/db";
const ECHO: u16 = 9000;
const SSH: u16 = 22;
/// A closed port of the control plane, which the other tests of this lab still need.
const NO_CONTROL_PLANE: &str = "XDS_ADDRESS=https://10.77.0.10:1 CA_ADDRESS=https://10.77.0.10:1";
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

const GROUP: &str = "apiVersion: networking.istio.io/v1
kind: WorkloadGroup
metadata: {name: db, namespace: shop}
spec:
  metadata: {labels: {app: db}}
  template: {serviceAccount: db}
";
/// The machine's Service, a DNS name of the control plane, a name that only ztunnel knows, and another machine.
const OBJECTS: &str = "apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop}
spec: {selector: {app: db}, ports: [{name: echo, port: 7, targetPort: 9000}]}
---
apiVersion: v1
kind: Service
metadata: {name: control-plane, namespace: shop}
spec: {clusterIP: None, ports: [{port: 15012}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: control-plane, namespace: shop, labels: {kubernetes.io/service-name: control-plane}}
addressType: IPv4
endpoints: [{addresses: [10.77.0.10]}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: store, namespace: shop}
spec:
  hosts: [store.example]
  location: MESH_INTERNAL
  resolution: STATIC
  ports: [{name: echo, number: 9000, protocol: TCP}]
  workloadSelector: {labels: {app: web}}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: other, namespace: shop, annotations: {ambient.istio.io/redirection: enabled}}
spec: {address: 10.77.0.101, serviceAccount: other}
";
const POLICIES: &str = "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: db-no-stranger, namespace: shop}
spec:
  selector: {matchLabels: {app: db}}
  action: DENY
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/stranger]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: stranger-no-db, namespace: shop}
spec:
  selector: {matchLabels: {app: stranger}}
  action: DENY
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/db]}}]}]
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: db, namespace: shop}
spec: {selector: {matchLabels: {app: db}}, mtls: {mode: STRICT}}
";

/// A process on the machine, killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Machine {
    directory: PathBuf,
    ztunnel: Option<Process>,
}

impl Machine {
    fn bootstrap() -> Result<Self> {
        let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
        let programs = ["ambient", "redirect", "ztunnel"];
        let bin = binaries::build_only(&programs, &Environment::from_process(), e2e)?;
        let root = lab().state().root();
        let (group, directory) = (root.join("group.yaml"), root.join("machine"));
        fs::write(&group, GROUP)?;
        let token = root.join("machine-token");
        fs::write(&token, issue_token(SystemTime::now())?)?;
        let output = Command::new(bin.join("ambient"))
            .args(["workload", "bootstrap", "--name=db-1"])
            .arg(format!("--lab={}", lab().name()))
            .arg(format!("--file={}", group.display()))
            .arg(format!("--token-file={}", token.display()))
            .arg(format!(
                "--root-cert={}",
                lab().state().root_certificates().display()
            ))
            .arg(format!("--address={}", external().v4))
            .arg("--control-plane=control-plane.shop.svc.cluster.local")
            .arg(format!("--output-dir={}", directory.display()))
            .arg(format!("--install-dir={}", directory.display()))
            .arg(format!("--bin-dir={}", bin.display()))
            .arg(format!(
                "--exclude-outbound-ip-ranges={}/24",
                Node::B.pod_network().v4
            ))
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(Self {
            directory,
            ztunnel: None,
        })
    }

    /// A setting of ztunnel's unit.
    fn unit(&self, key: &str) -> Result<String> {
        self.setting("culvert-ztunnel.service", key)
    }

    fn setting(&self, unit: &str, key: &str) -> Result<String> {
        let unit = fs::read_to_string(self.directory.join(unit))?;
        let value = unit
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        Ok(value
            .with_context(|| format!("no {key} in {unit}"))?
            .to_owned())
    }

    /// Starts ztunnel as systemd would. `overrides` are assignments after those of the environment file.
    fn start(&mut self, overrides: &str) -> Result<()> {
        self.stop()?;
        let script = format!(
            "set -ea; cd {}; . {}; LOG_FORMAT=json {overrides}; {}; exec {} launch --capabilities {} -- {}",
            self.unit("WorkingDirectory")?,
            self.unit("EnvironmentFile")?,
            self.unit("ExecStartPre")?.trim_start_matches('+'),
            env!("CARGO_BIN_EXE_e2e"),
            self.unit("CapabilityBoundingSet")?.replace(' ', ","),
            self.unit("ExecStart")?,
        );
        let log = File::create(lab().state().log("machine"))?;
        let mut command = lab().command(&["exec", HOST, "--", "sh", "-c", &script]);
        self.ztunnel = Some(Process(
            command.stdout(log.try_clone()?).stderr(log).spawn()?,
        ));
        Ok(())
    }

    fn stop(&mut self) -> Result<()> {
        self.ztunnel = None;
        eventually("ztunnel has exited", HANG_TIMEOUT, || {
            let report = lab().traffic(HOST, &["get", "127.0.0.1:15021"])?;
            ensure!(report.outcome == Outcome::Refused, "{report:?}");
            Ok(())
        })
    }

    fn key(&self) -> Result<String> {
        Ok(fs::read_to_string(self.directory.join("certs/key.pem"))?)
    }

    fn stored_config(&self) -> PathBuf {
        self.directory.join("certs/mesh-config.bin")
    }

    fn has_stored(&self, name: &str) -> Result<bool> {
        Ok(String::from_utf8_lossy(&fs::read(self.stored_config())?).contains(name))
    }

    /// Waits until the stored key is not `previous` any more.
    fn wait_for_renewal(&self, previous: &str) -> Result<()> {
        eventually("a new key", HANG_TIMEOUT, || {
            ensure!(self.key()? != previous, "{}", log()?);
            Ok(())
        })
    }
}

fn issue_token(issued_at: SystemTime) -> Result<String> {
    let options = TokenOptions {
        audience: AUDIENCE.into(),
        lifetime: TOKEN_LIFETIME,
        issued_at,
    };
    TokenIssuer::load(lab().state().root())?.issue_unbound("shop", "db", &options)
}

fn log() -> Result<String> {
    Ok(fs::read_to_string(lab().state().log("machine"))?)
}

fn wait_until_ready() -> Result<()> {
    eventually("the machine is ready", HANG_TIMEOUT, || {
        let report = lab().traffic(HOST, &["get", "127.0.0.1:15021", "/healthz/ready"])?;
        ensure!(report.is_done(), "{report:?}\n{}", log()?);
        Ok(())
    })
}

/// Waits until the machine's ztunnel has these policies and applies them to the machine.
fn wait_for_policies(keys: &[&str]) -> Result<()> {
    eventually("the machine's policies", HANG_TIMEOUT, || {
        let report = lab().traffic(HOST, &["get", "127.0.0.1:15000", "/config_dump"])?;
        let dump: Value = serde_json::from_str(&report.response.context("no dump")?)?;
        let mut workloads = dump["workloads"].as_array().into_iter().flatten();
        let own = workloads
            .find(|workload| workload["name"] == "db-1")
            .context("no workload")?;
        let (applied, known) = (
            own["authorizationPolicies"].to_string(),
            dump["policies"].to_string(),
        );
        for key in keys {
            let name = key.rsplit('/').next().unwrap_or(key);
            ensure!(
                applied.contains(key) && known.contains(name),
                "{key} is not in {own}"
            );
        }
        Ok(())
    })
}

fn wait_for_access_log(fields: &[(&str, &str)]) -> Result<()> {
    eventually("the machine's access log", HANG_TIMEOUT, || {
        let log = log()?;
        let has = |entry: &access_log::Entry, (name, part): &(&str, &str)| {
            entry.field(name).is_some_and(|value| value.contains(part))
        };
        let entries = access_log::parse(&log);
        let found = entries
            .iter()
            .any(|entry| fields.iter().all(|field| has(entry, field)));
        ensure!(found, "no {fields:?} in {log}");
        Ok(())
    })
}

fn echo(from: &str, target: impl ToString) -> Result<()> {
    let report = lab().traffic(from, &["echo", &target.to_string()])?;
    ensure!(report.is_done(), "from {from}: {report:?}\n{}", log()?);
    Ok(())
}

fn require_denied(from: &str, target: SocketAddr) -> Result<()> {
    lab()
        .require_denied(from, &["echo", &target.to_string()])
        .map(drop)
}

fn own(port: u16) -> SocketAddr {
    (external().v4, port).into()
}

/// A single test, because each step depends on the previous one.
#[test]
fn a_machine_joins_the_mesh_and_leaves_it() -> Result<()> {
    lab().apply(OBJECTS)?;
    let services = [format!("echo={ECHO}"), format!("echo={SSH}")];
    let mut server = lab().exec_command(HOST, &["serve", &services[0], &services[1]]);
    let _server = Process(server.spawn()?);
    eventually("the server", HANG_TIMEOUT, || {
        for port in [ECHO, SSH] {
            ensure!(
                lab()
                    .traffic("node-a", &["echo", &own(port).to_string()])?
                    .is_done()
            );
        }
        Ok(())
    })?;
    let mut machine = Machine::bootstrap()?;
    machine.start("")?;
    wait_until_ready()?;
    lab().wait_for_workload(Node::A, "shop/db-1", |workload| {
        workload["protocol"] == "HBONE"
    })?;
    uses_mutual_tls_in_both_directions()?;
    enforces_policies_in_both_directions()?;
    gets_the_revocation_lists()?;
    renews_and_restarts_with_an_expired_token(&mut machine)?;
    serves_with_its_stored_configuration(&mut machine)?;
    wait_for_revocation_list()?;
    refuses_an_unusable_stored_configuration(&mut machine)?;
    catches_up_with_the_control_plane(&mut machine)?;
    gets_no_other_identity(&mut machine)?;
    is_removed_with_its_entry(&mut machine)
}

fn uses_mutual_tls_in_both_directions() -> Result<()> {
    echo("shop/client", "db.shop:7")?;
    wait_for_access_log(&[
        ("direction", "inbound"),
        ("src.identity", CLIENT),
        ("dst.identity", IDENTITY),
        ("dst.service", "db.shop.svc.cluster.local"),
    ])?;
    echo(HOST, lab().v4("shop/client", ECHO)?)?;
    lab().wait_for_access_log(Node::A, "the machine's connection", |entry| {
        entry.is_inbound() && entry.is("src.identity", IDENTITY) && entry.is("dst.identity", CLIENT)
    })?;
    eventually("the ServiceEntry has an address", HANG_TIMEOUT, || {
        echo(HOST, "store.example:9000")
    })?;
    wait_for_access_log(&[
        ("dst.service", "store.example"),
        ("dst.identity", "/sa/web"),
    ])
}

/// The list names a certificate that no test uses.
fn gets_the_revocation_lists() -> Result<()> {
    let list = ::identity::testing::TestCa::new("other").crl(&[vec![7]]);
    fs::write(lab().state().ca().join("ca-crl.pem"), list)?;
    wait_for_revocation_list()
}

fn wait_for_revocation_list() -> Result<()> {
    eventually("the machine enforces the list", HANG_TIMEOUT, || {
        let report = lab().traffic(HOST, &["get", "127.0.0.1:15020", "/metrics"])?;
        ensure!(
            report
                .response
                .unwrap_or_default()
                .contains("\nculvert_crl_certificates 1")
        );
        Ok(())
    })
}

fn enforces_policies_in_both_directions() -> Result<()> {
    let stranger = lab().v4("shop/stranger", ECHO)?;
    echo("shop/stranger", own(ECHO))?;
    echo("node-a", own(ECHO))?;
    echo(HOST, stranger)?;
    lab().apply(POLICIES)?;
    wait_for_policies(&["shop/db-no-stranger", STRICT_POLICY])?;
    lab().wait_for_policy("shop/stranger", "shop/stranger-no-db")?;
    require_denied("shop/stranger", own(ECHO))?;
    require_denied(HOST, stranger)?;
    require_denied("node-a", own(ECHO))?;
    echo("node-a", own(SSH))?;
    echo("shop/client", own(ECHO))
}

fn renews_and_restarts_with_an_expired_token(machine: &mut Machine) -> Result<()> {
    let token = issue_token(SystemTime::now() - 2 * TOKEN_LIFETIME)?;
    fs::write(machine.directory.join("token"), token)?;
    // A change of the roots starts a renewal.
    let key = machine.key()?;
    let roots = File::open(machine.directory.join("certs/root-cert.pem"))?;
    roots.set_modified(SystemTime::UNIX_EPOCH)?;
    machine.wait_for_renewal(&key)?;

    machine.stop()?;
    every_attempt(|| {
        for (from, target) in [
            (HOST, lab().v4("shop/client", ECHO)?),
            ("node-a", own(ECHO)),
        ] {
            let report = lab().traffic(from, &["echo", &target.to_string()])?;
            ensure!(
                report.outcome == Outcome::Refused,
                "from {from}: {report:?}"
            );
        }
        Ok(())
    })?;
    echo("node-a", own(SSH))?;
    echo(HOST, lab().v4("shop/web-b", ECHO)?)?;

    let key = machine.key()?;
    machine.start("")?;
    wait_until_ready()?;
    machine.wait_for_renewal(&key)?;
    let metadata = fs::metadata(machine.directory.join("certs/key.pem"))?;
    assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    echo(HOST, lab().v4("shop/client", ECHO)?)
}

/// Waits until `storedConfig` of the config dump has this state, and an error that contains `error`.
fn wait_for_config_state(state: &str, error: &str) -> Result<Value> {
    eventually("the state of the configuration", HANG_TIMEOUT, || {
        let report = lab().traffic(HOST, &["get", "127.0.0.1:15000", "/config_dump"])?;
        let mut dump: Value = serde_json::from_str(&report.response.context("no dump")?)?;
        let stored = dump["storedConfig"].take();
        let found = stored["error"].as_str().unwrap_or_default();
        ensure!(
            stored["state"] == state && found.contains(error),
            "{stored}"
        );
        Ok(stored)
    })
}

fn serves_with_its_stored_configuration(machine: &mut Machine) -> Result<()> {
    let outside = SocketAddr::from((resolver().v4, ECHO));
    let mut server = lab().exec_command("resolver", &["serve", &format!("echo={ECHO}")]);
    let _server = Process(server.spawn()?);
    eventually("the server and the stored policies", HANG_TIMEOUT, || {
        for name in ["db-no-stranger", "static_strict", "ca-crl.pem"] {
            ensure!(machine.has_stored(name)?, "{name}");
        }
        echo(HOST, outside)
    })?;
    let metadata = fs::metadata(machine.stored_config())?;
    assert_eq!(metadata.permissions().mode() & 0o777, 0o600);

    machine.start(NO_CONTROL_PLANE)?;
    wait_until_ready()?;

    echo(HOST, outside)?;
    uses_mutual_tls_in_both_directions()?;
    require_denied("shop/stranger", own(ECHO))?;
    require_denied(HOST, lab().v4("shop/stranger", ECHO)?)?;
    require_denied("node-a", own(ECHO))?;

    let state = wait_for_config_state("Restored", "")?;
    assert!(state["ageSeconds"].as_u64() > Some(0), "{state}");
    let report = lab().traffic(HOST, &["get", "127.0.0.1:15020", "/metrics"])?;
    let metrics = Metrics::parse(&report.response.context("no metrics")?);
    assert_eq!(metrics.sum("culvert_config_restored", &[]), 1.0);
    assert!(metrics.sum("culvert_config_age_seconds", &[]) > 0.0);
    ensure!(log()?.contains("serving with the stored configuration"));
    Ok(())
}

fn refuses_an_unusable_stored_configuration(machine: &mut Machine) -> Result<()> {
    let intact = fs::read(machine.stored_config())?;
    for (setting, contents, error) in [
        (
            "STORED_CONFIG_MAX_AGE=1s",
            &intact[..],
            "STORED_CONFIG_MAX_AGE is 1s",
        ),
        ("ISTIO_META_CLUSTER_ID=west", &intact[..], "for the cluster"),
        (
            "PROXY_WORKLOAD_INFO=shop/other/other",
            &intact[..],
            "for the workload",
        ),
        ("", &intact[..intact.len() - 1], "damaged"),
    ] {
        fs::write(machine.stored_config(), contents)?;
        machine.start(&format!("{NO_CONTROL_PLANE} {setting}"))?;

        wait_for_config_state("Waiting", error)?;
        let client = lab().v4("shop/client", ECHO)?.to_string();
        let report = lab().traffic(HOST, &["echo", &client])?;
        ensure!(report.outcome == Outcome::Refused, "{report:?}");
    }
    machine.stop()?;
    Ok(fs::write(machine.stored_config(), intact)?)
}

fn catches_up_with_the_control_plane(machine: &mut Machine) -> Result<()> {
    lab().delete("authorizationpolicy", "shop/db-no-stranger")?;
    lab().delete("workloadentry", "shop/other")?;
    ensure!(machine.has_stored("db-no-stranger")? && machine.has_stored("shop/other")?);

    machine.start("")?;

    eventually("the removals are stored", HANG_TIMEOUT, || {
        ensure!(!machine.has_stored("db-no-stranger")? && !machine.has_stored("shop/other")?);
        Ok(())
    })?;
    assert_eq!(wait_for_config_state("Current", "")?["ageSeconds"], 0);
    wait_until_ready()?;
    echo("shop/stranger", own(ECHO))?;
    // The next step needs the entry again.
    lab().apply(OBJECTS).map(drop)
}

fn wait_for_refusal(reason: &str) -> Result<()> {
    lab().wait_for_log("istiod-lite", &["discovery client refused", reason])
}

fn gets_no_other_identity(machine: &mut Machine) -> Result<()> {
    machine.start("PROXY_WORKLOAD_INFO=shop/other/other")?;
    wait_for_refusal("shop/db (WorkloadEntry other): no WorkloadEntry")?;

    machine.start("PROV_CERT=./nowhere")?;
    wait_for_refusal("token: expired")?;

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = vec![rcgen::SanType::URI(IDENTITY.try_into()?)];
    let foreign = machine.directory.join("self-signed");
    fs::create_dir(&foreign)?;
    fs::write(
        foreign.join("cert-chain.pem"),
        params.self_signed(&key)?.pem(),
    )?;
    fs::write(foreign.join("key.pem"), key.serialize_pem())?;
    machine.start("PROV_CERT=./self-signed")?;
    wait_for_refusal("UnknownIssuer")
}

fn is_removed_with_its_entry(machine: &mut Machine) -> Result<()> {
    fs::remove_file(machine.directory.join("token"))?;
    machine.start("WORKLOAD_WAIT_TIMEOUT=10ms NEW_POD_WAIT_TIMEOUT=10ms")?;
    wait_until_ready()?;
    wait_for_config_state("Current", "")?;
    lab().delete("workloadentry", "shop/db-1")?;
    // The control plane closes the open stream, and refuses the next one.
    wait_for_refusal("shop/db (WorkloadEntry db-1): no WorkloadEntry")?;
    let client = lab().v4("shop/client", ECHO)?;
    require_denied(HOST, client)?;

    // A restart does not bring the entry back.
    eventually("the removal is stored", HANG_TIMEOUT, || {
        ensure!(!machine.has_stored("WorkloadEntry/shop/db-1")?);
        Ok(())
    })?;
    machine.start("WORKLOAD_WAIT_TIMEOUT=10ms NEW_POD_WAIT_TIMEOUT=10ms")?;
    eventually("the machine has no entry", HANG_TIMEOUT, || {
        ensure!(log()?.contains("until a WorkloadEntry matches"));
        Ok(())
    })?;
    require_denied(HOST, client)?;

    machine.stop()?;
    let apply = machine.unit("ExecStartPre")?;
    let redirect = apply
        .trim_start_matches('+')
        .trim_end_matches(" machine apply");
    lab().run_ok(&["exec", HOST, "--", redirect, "machine", "remove"])?;
    echo(HOST, client)?;
    echo("node-a", own(ECHO))
}

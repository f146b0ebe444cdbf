// SPDX-License-Identifier: Apache-2.0
//! `ambient workload bootstrap` with a real kubectl and API server, whose token the control plane reviews.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::topology::{Cluster, external};
use serde_json::{Value, json};

use super::ambient_cli::CliRunner;
use super::lab::lab;

const GROUP: &str = "apiVersion: networking.istio.io/v1
kind: WorkloadGroup
metadata: {name: db, namespace: machines}
spec:
  metadata: {labels: {app: db}}
  template: {serviceAccount: db}
";
const OBJECTS: &str = "apiVersion: v1
kind: Namespace
metadata: {name: machines}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: db, namespace: machines}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: old, namespace: machines}
spec: {address: 10.77.0.102, serviceAccount: db}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: orphan, namespace: machines}
spec: {address: 10.77.0.103, serviceAccount: missing}
";

#[test]
fn bootstrap_marks_the_entry_and_its_token_gets_a_certificate() -> Result<()> {
    let (lab, _up) = lab();
    lab.apply(OBJECTS)?;
    let cli = CliRunner::new(lab)?;
    let directory = |name: &str| lab.state().root().join(format!("machine-{name}"));
    let command = |object: &str, name: &str| {
        let (server, output) = (Cluster::First.control_plane().v4, directory(name));
        format!(
            "workload bootstrap {object} -n machines --control-plane {server} -d {}",
            output.display()
        )
    };
    let file = directory("group.yaml");
    fs::write(&file, GROUP)?;
    let group = format!(
        "-f {} --name db-1 --address {}",
        file.display(),
        external().v4
    );
    for (object, name) in [(group.as_str(), "db-1"), ("workloadentry/old", "old")] {
        cli.stdout(&command(object, name), 0)?;
        let entry = cli.kubectl(&format!("get workloadentry {name} -n machines -o json"))?;
        let entry: Value = serde_json::from_str(&entry)?;
        assert_eq!(
            entry["metadata"]["annotations"]["ambient.istio.io/redirection"],
            "enabled"
        );
        assert_eq!(entry["spec"]["serviceAccount"], json!("db"));
        let token = fs::metadata(directory(name).join("token"))?;
        assert_eq!(token.permissions().mode() & 0o777, 0o600);
    }
    let error = cli.stderr(&command("we/orphan", "orphan"))?;
    ensure!(
        error.contains(r#"serviceaccounts "missing" not found"#),
        "{error}"
    );
    ensure!(!directory("orphan").exists());
    let error = cli.stderr(&command("we/old", "old"))?;
    ensure!(error.ends_with("machine-old: is not empty\n"), "{error}");

    // Without capture rules, which would affect the other users of the external host.
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let bin = binaries::build_only(&["ztunnel"], &Environment::from_process(), e2e)?;
    let home = directory("db-1");
    let script = format!(
        "set -ea; cd {}; . ./mesh.env; exec {}/ztunnel",
        home.display(),
        bin.display()
    );
    let mut ztunnel = lab
        .command(&["exec", "external", "--", "sh", "-c", &script])
        .spawn()?;
    let issued = eventually("the machine's certificate", HANG_TIMEOUT, || {
        Ok(fs::metadata(home.join("certs/cert-chain.pem")).map(drop)?)
    });
    ztunnel.kill()?;
    ztunnel.wait()?;
    issued
}

// SPDX-License-Identifier: Apache-2.0
//! Machine-readable output of the CLI tools against a running mesh: JSON keys and exit codes.

use std::process::Command;

use anyhow::Result;
use serde_json::Value;

use crate::compatibility::golden::{self, Names};
use crate::compatibility::lab::{self, WAYPOINT, port_forward};
use crate::compatibility::programs;

#[test]
fn ambient_keeps_its_json_keys_and_exit_codes() {
    lab::check("ambient-json", |names| {
        lab::send_traffic()?;
        let lab = lab::lab();
        let connection = lab.hold("shop/client", lab.v4("shop/web-a", 9000)?)?;
        for kind in [
            "certificates",
            "connections",
            "policies",
            "services",
            "workloads",
        ] {
            let subject = format!("ps {kind}");
            add_output(names, &subject, ambient(&format!("{subject} -o json"))?)?;
        }
        add_output(names, "check", ambient("check -o json")?)?;
        let denied = ambient("explain shop/stranger vault.shop:80 -o json")?;
        add_output(names, "explain denied", denied)?;
        let waypoint = port_forward(WAYPOINT, 15000)?;
        let line = format!("explain shop/client behind-json.shop:80 --waypoint {waypoint} -o json");
        add_output(names, "explain --waypoint", ambient(&line)?)?;
        for (enforcer, target) in [
            ("ztunnel", "selector: {matchLabels: {app: web}}"),
            (
                "waypoint",
                "targetRefs: [{kind: Service, name: behind-json}]",
            ),
        ] {
            let policy = tempfile::NamedTempFile::new()?;
            let head = "kind: AuthorizationPolicy\nmetadata: {name: deny, namespace: shop}";
            let spec = format!("spec: {{{target}, action: DENY, rules: [{{}}]}}");
            std::fs::write(
                &policy,
                format!("apiVersion: security.istio.io/v1\n{head}\n{spec}"),
            )?;
            let istiod = port_forward("istiod-lite", 8080)?;
            let waypoint = port_forward(WAYPOINT, 15000)?;
            let line = format!("explain --istiod {istiod} --waypoint {waypoint} -o json");
            let mut command = ambient(&line)?;
            command.arg("--policy").arg(policy.path());
            add_output(names, &format!("explain --policy of {enforcer}"), command)?;
        }
        let line = "ambient waypoint generate -n shop --for all --revision blue -o json";
        add_output(names, "waypoint generate", programs::command(line))?;
        connection.close().map(drop)
    });
}

#[test]
fn ambient_cluster_keeps_its_json_keys_and_exit_codes() {
    lab::check("cluster-json", |names| {
        for subject in ["cluster check", "cluster list"] {
            let line = format!("{subject} --istiod 127.0.0.1:8080 -o json");
            add_output(names, subject, lab::ambient_in("istiod-lite", &line))?;
        }
        Ok(())
    });
}

#[test]
fn commands_that_inspect_components_keep_their_json_keys_and_exit_codes() {
    lab::check("components-json", |names| {
        for subject in [
            "log-level",
            "proxy-config shop/json",
            "proxy-status",
            "version",
        ] {
            // It finds the lab through the environment.
            let mut command = Command::new(programs::path("ambient"));
            command.args(subject.split(' ')).args(["-o", "json"]);
            command.arg(format!("--lab={}", lab::lab().name()));
            add_output(names, subject, command)?;
        }
        Ok(())
    });
}

#[test]
fn commands_that_read_files_keep_their_json_keys_and_exit_codes() -> Result<()> {
    let manifests = tempfile::NamedTempFile::new()?;
    std::fs::write(&manifests, include_str!("findings.yaml"))?;

    let mut names = Names::default();
    for subject in ["analyze", "migrate istio", "migrate linkerd"] {
        let mut command = programs::command(&format!("ambient {subject} -o json -f"));
        command.arg(manifests.path());
        add_output(&mut names, subject, command)?;
    }
    let plan =
        "ambient ipam plan 10.0.0.0/16 --mask-size 24 --nodes 400 --pods-per-node 110 -o json";
    add_output(&mut names, "ipam plan", programs::command(plan))?;

    golden::check("offline-json", &names);
    Ok(())
}

fn ambient(arguments: &str) -> Result<Command> {
    let ztunnel = port_forward("node-a", 15000)?;
    let line = format!("ambient {arguments} --ztunnel {ztunnel}");
    Ok(programs::command(&line))
}

#[test]
fn e2e_and_preflight_keep_their_json_keys_and_exit_codes() {
    lab::check("tools-json", |names| {
        let lab = lab::lab();
        let mut status = Command::new(programs::path("e2e"));
        status.args(["status", "--lab", lab.name(), "--output", "json"]);
        add_output(names, "e2e status", status)?;
        let empty = tempfile::tempdir()?;
        let root = empty.path().display();
        let preflight = format!("preflight --output json --host-root {root}");
        for (subject, location, arguments) in [
            ("e2e resolve", "shop/client", "resolve web.shop --edns 1232"),
            ("e2e traffic", "shop/client", "traffic get vault.shop:80"),
            ("e2e traffic refused", "node-a", "traffic greet 127.0.0.1:9"),
            ("redirect preflight without CNI", "node-a", &preflight),
        ] {
            let program = programs::path(subject.split(' ').next().unwrap());
            let mut command = lab.command(&["exec", location, "--"]);
            command.arg(program).args(arguments.split(' '));
            add_output(names, subject, command)?;
        }
        Ok(())
    });
}

pub(crate) fn add_output(names: &mut Names, subject: &str, mut command: Command) -> Result<()> {
    let output = command.output()?;
    let document: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    names.add_json(subject, &document);
    if let Some(code) = output.status.code() {
        names.add(subject, &format!("(exit={code})"));
    }
    Ok(())
}

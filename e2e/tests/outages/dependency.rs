// SPDX-License-Identifier: Apache-2.0
//! What daemons depend on, and the ways to make each fail.

use anyhow::{Context as _, Result, bail, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::ingress::ServerCertificate;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::fixture::{HOST, Mesh};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Refusing,
    Silent,
    Errors,
    Garbage,
}

impl Fault {
    pub(super) const ALL: [Self; 4] = [Self::Refusing, Self::Silent, Self::Errors, Self::Garbage];
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Dependency {
    /// Garbage is a new key beside the old certificate. For the other faults, the API server forbids the reads.
    Secrets,
    Issuer,
    Registry,
    /// A daemon of the lab.
    Process(&'static str),
}

/// Ends the outage when it is dropped.
pub(super) struct Outage<'a>(Option<Box<dyn FnOnce() -> Result<()> + 'a>>);

impl Drop for Outage<'_> {
    fn drop(&mut self) {
        let ended = self.0.take().map_or(Ok(()), |end| end());
        assert!(ended.is_ok() || std::thread::panicking(), "{ended:?}");
    }
}

fn until<'a>(end: impl FnOnce() -> Result<()> + 'a) -> Result<Outage<'a>> {
    Ok(Outage(Some(Box::new(end))))
}

impl Dependency {
    pub(super) fn fail(self, mesh: &Mesh, fault: Fault) -> Result<Outage<'_>> {
        let lab = mesh.lab;
        match (self, fault) {
            (Self::Issuer | Self::Registry, _) => {
                let server = match self {
                    Self::Issuer => &mesh.issuer,
                    _ => &mesh.registry,
                };
                server.set_fault(Some(fault));
                until(|| {
                    server.set_fault(None);
                    Ok(())
                })
            }
            (Self::Secrets, Fault::Garbage) => {
                let valid = mesh.certificate.secret("edge", "site");
                let other = ServerCertificate::generate(lab, HOST, "other.pem")?;
                let mut other: Value = serde_json::from_str(&other.secret("edge", "site"))?;
                let mut half: Value = serde_json::from_str(&valid)?;
                half["stringData"]["tls.key"] = other["stringData"]["tls.key"].take();
                lab.apply(&half.to_string())?;
                until(move || lab.apply(&valid).map(drop))
            }
            (Self::Secrets, _) => forbid_secrets(mesh),
            (Self::Process(name), Fault::Refusing) => {
                lab.keep_down(name)?;
                until(move || lab.allow_start(name))
            }
            (Self::Process(name), Fault::Silent) => {
                let process = lab.process(name)?;
                process.signal(Signal::SIGSTOP)?;
                until(move || match process.is_running() {
                    true => process.signal(Signal::SIGCONT),
                    // Its liveness probe has failed.
                    false => Ok(()),
                })
            }
            (Self::Process(name), _) => bail!("{name} has no fault {fault:?}"),
        }
    }
}

/// Takes the right to read the Secrets of gateways from the control plane.
fn forbid_secrets(mesh: &Mesh) -> Result<Outage<'_>> {
    let lab = mesh.lab;
    let roles = lab.run_ok(&["kubectl", "get", "clusterroles", "-o", "json"])?;
    let roles: Value = serde_json::from_str(&roles)?;
    let is_for_secrets = |rule: &&Value| rule["resources"] == json!(["secrets"]);
    let (name, rules) = roles["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|role| {
            Some((
                role["metadata"]["name"].as_str()?,
                role["rules"].as_array()?,
            ))
        })
        .find(|(name, rules)| {
            name.contains("istiod") && rules.iter().any(|rule| is_for_secrets(&rule))
        })
        .context("no role lets the control plane read Secrets")?;

    let name = name.to_owned();
    let set_rules = move |rules: Value, may_read: &str| {
        let patch = json!({"rules": rules}).to_string();
        lab.run_ok(&[
            "kubectl",
            "patch",
            "clusterrole",
            &name,
            "--type=merge",
            "-p",
            &patch,
        ])?;
        eventually("the API server has the role", HANG_TIMEOUT, || {
            let account = "--as=system:serviceaccount:istio-system:istiod";
            let answer = lab.run(&[
                "kubectl", "auth", "can-i", "get", "secrets", "-n", "edge", account,
            ])?;
            ensure!(answer.stdout.trim() == may_read, "{}", answer.stdout);
            Ok(())
        })
    };
    let others: Vec<_> = rules.iter().filter(|rule| !is_for_secrets(rule)).collect();
    set_rules(json!(others), "no")?;

    let all = json!(rules);
    until(move || set_rules(all, "yes"))
}
